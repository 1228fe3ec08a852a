"""No public function in syncer/status/ can stop a merge, a log write, a resume or the final save.

The functions are discovered, so a new one fails here until a scenario calls it.
"""

from __future__ import annotations

import inspect
import pkgutil
import sys
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import structlog
from decoupled_diloco.common.data.job import Job
from decoupled_diloco.common.errors import ProtocolMismatch
from decoupled_diloco.common.net.messages import Hello, Metrics, Receipt, Stop, Update
from decoupled_diloco.common.run.folder import RunFolder
from decoupled_diloco.syncer import status
from decoupled_diloco.syncer.guard import Guard
from decoupled_diloco.syncer.rounds import former_members
from decoupled_diloco.syncer.status import estimates, overview
from diloco_lab.simulator.network import VirtualStorage
from logged import logged
from scripted_run import Learner, Run
from syncer_run import syncer_run


def public_functions() -> Iterator[tuple[str, tuple[Any, str]]]:
    """Yield the qualified name of each function, method and property, with its owner and its name there."""
    for found in pkgutil.iter_modules(status.__path__):
        module = import_module(f"{status.__name__}.{found.name}")
        classes = [each for name, each in inspect.getmembers(module, inspect.isclass) if not name.startswith("_")]
        for owner in (module, *classes):
            for name, member in vars(owner).items():
                function: Any = member.fget if isinstance(member, property) else member
                is_own = inspect.isroutine(function) and getattr(function, "__module__", "") == module.__name__
                if is_own and not name.startswith("_"):
                    yield function.__qualname__, (owner, name)


FUNCTIONS = dict(public_functions())
NOT_CALLED = {
    "syncer_metrics",  # runs in the thread of the HTTP server
    "Exporters.await_scrape",  # these two run after the syncer has returned
    "Exporters.close",
    "TensorBoardExport.write_status",  # these two need an optional library, and only Exporters calls them
    "TensorBoardExport.write_logged",
}
TELEMETRY = {name for name in FUNCTIONS if name.startswith("Telemetry.")}
EXPORTERS = {name for name in FUNCTIONS if name.startswith("Exporters.")} - NOT_CALLED
OVERVIEW = {name for name, (owner, _) in FUNCTIONS.items() if inspect.getmodule(owner) in (estimates, overview)}
OVERVIEW.add("LoggedMetrics.evaluation_loss")
PURE = FUNCTIONS.keys() - TELEMETRY - EXPORTERS - OVERVIEW - NOT_CALLED


def break_functions(monkeypatch: pytest.MonkeyPatch, names: Iterable[str]) -> set[str]:
    """Make these functions raise. Returns a set to which each adds its name when it is called."""
    called = set()
    for name in names:

        def broken(*_: object, _name: str = name, **__: object) -> None:
            called.add(_name)
            raise RuntimeError(_name)

        owner, attribute = FUNCTIONS[name]
        original = vars(owner)[attribute]
        importers = [module for path, module in sys.modules.items() if path.startswith("decoupled_diloco.syncer")]
        for holder in (owner, *importers):
            if vars(holder).get(attribute) is original:
                monkeypatch.setattr(holder, attribute, property(broken) if isinstance(original, property) else broken)
    return called


def eventful_run(guard: Guard) -> object:
    """Run through a divergence, a rejection, a storage outage and a restart, and return what was trained and stored."""
    storage = VirtualStorage()
    run = Run(2, storage=storage, guard=guard, steps=12, sync_every=4)
    network = run.network

    def diverge(me: Learner) -> None:
        me.train(0.5, range(2))
        me.link.leave("diverged")

    def log_too_often() -> None:
        for _ in range(100):
            network.to_syncer(steady.link, Metrics(run="run", name="steady", incarnation=1, values=(("x", 1, 1.0),)))

    def cause_warnings() -> None:
        network.to_syncer(steady.link, Metrics(**steady.link.me.sender, values=(), warnings=(("no_tokens", "none"),)))
        network.syncer.leader.warn_about_model("data_differs", "other data")
        network.syncer.undecodable(b"run/hello/newer/", ProtocolMismatch(1, 2), network.now)
        heartbeat = network.rounds.members.by_name["steady"].heartbeat
        assert heartbeat is not None
        for name in ("original", "copy"):
            network.syncer.status.on_heartbeat(replace(heartbeat, name=name, first_losses=1), network.now)

    def restart() -> None:
        """Kill a syncer that has logged its stop."""
        network.syncer.stop(network.now)
        storage.entries[network.syncer.wal.position + 1] = network.syncer.log_entry()
        network.kill_syncer(0.1)

    steady = run.add("steady", Job(), lambda me: me.train(0.5))
    run.add("diverging", Job(), diverge)
    network.at(1.4, cause_warnings)
    network.at(1.5, log_too_often)
    network.at(2.5, lambda: setattr(network.syncer.health, "storage_problem", "the disk is full"))
    network.at(4.0, restart)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(former_members, "KEPT", 0)
        patch.setattr(former_members, "LEFT_SECONDS", 0)
        weights = run.finish(steady)
    network.syncer.status.summary(network.rounds, "finished", "")
    assert network.syncer.leader.term == 2
    assert min(network.store.model.versions) > 1
    assert storage.bookkeeping is not None
    assert storage.bookkeeping.phase == "finished"
    return weights, storage.bookkeeping.rounds, network.syncer.wal.position


@cache
def healthy_run() -> object:
    return eventful_run(Guard())


@pytest.mark.parametrize("name", sorted(PURE))
def test_a_broken_function_does_not_change_the_run(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    expected, guard = healthy_run(), Guard(structlog.ReturnLogger())
    break_functions(monkeypatch, [name])
    assert eventful_run(guard) == expected
    assert repr(RuntimeError(name)) in guard.failures.values()


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        (TELEMETRY, TELEMETRY),
        (EXPORTERS, EXPORTERS),
        (PURE, {"StatusTracker.summary", "StatusTracker.on_resume"}),
        *(({name}, {name}) for name in sorted(OVERVIEW)),
    ],
    ids=["telemetry", "exporters", "tracker", *sorted(OVERVIEW)],
)
def test_a_real_syncer_resumes_and_saves_its_results(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, names: set[str], expected: set[str]
) -> None:
    called = break_functions(monkeypatch, names)
    with logged(tmp_path) as events, syncer_run(tmp_path) as run:
        learner = run.learner("a")
        learner.merge()
        own = Metrics(run="run", name="a", incarnation=learner.wait_sent(Hello).incarnation, values=(("x", 1, 1.0),))
        learner.forge(replace(own, name="stranger"), own)
        learner.wait_heard(Receipt, lambda receipt: receipt.for_metrics)
        run.core.actions.warn("advice", message="a warning")
        run.stop()
        run.start()
        learner.wait_heard(Update, lambda update: update.term == 2)
        learner.forge(Stop(run="run", name="a"))
        final = learner.wait_finished()
        run.stop()
        assert {str(failure) for failure in run.failure} == {repr(RuntimeError(name)) for name in called}
        assert len(events("telemetry_failed")) == len(run.failure), "each syncer logs each failure once"
        run.failure.clear()
    folder = RunFolder(tmp_path)
    assert called >= expected
    assert folder.model.exists()
    assert folder.has_finished(run.settings.steps)
    assert folder.summary()["model_hash"] == final.model_hash


def test_a_guard_without_a_log_hides_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    break_functions(monkeypatch, ["describe_training"])
    with pytest.raises(RuntimeError, match="describe_training"):
        Run()
