"""Real sessions behind a failing router: the end of a run waits for them, or says what it lacks."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from decoupled_diloco import Job, join
from decoupled_diloco.common.net import sockets
from decoupled_diloco.common.net.messages import SyncerHeartbeat
from decoupled_diloco.learner.session import Session
from decoupled_diloco.syncer.protocol import end_of_run, write_ahead
from decoupled_diloco.syncer.rounds import ending, last_deltas
from decoupled_diloco.syncer.rounds.rounds import Rounds
from decoupled_diloco.syncer.rounds.types import Decision
from learner_thread import shorten_intervals
from logged import logged
from router import Router
from safetensors.torch import load_file
from syncer_run import SyncerRun, syncer_run
from torch import nn
from waiting import wait_for

STEPS = 20


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(end_of_run, "LINGER_SECONDS", 0.2)


def network() -> nn.Module:
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(6)))
    for parameter in model.parameters():
        nn.init.zeros_(parameter)
    return model


def train(address: str, name: str, after_step: Callable[[Session], object], steps: int | None = STEPS) -> Session:
    """Each step adds 1 to every parameter."""
    model = network()
    with join(model, None, address=address, name=name, job=Job(steps=steps)) as session:
        while not session.finished:
            with torch.no_grad():
                for parameter in model.parameters():
                    parameter.add_(1)
            threading.Event().wait(0.05)
            after_step(session)
            session.step(tokens=10)
    return session


def is_lost(run: SyncerRun, name: str) -> bool:
    return run.rounds.members.by_name[name].state == "lost"


def cut_off_at_the_end(run: SyncerRun, router: Router, until: Callable[[], object]) -> Session:
    """The link fails when the syncer begins its last rounds, before the learner hears their requests."""
    tick = Rounds.tick

    def restore() -> None:
        wait_for(until, "the outage ends", 60)
        router.is_up.set()

    def tick_and_cut(self: Rounds, now: float) -> list[Decision]:
        was_running, actions = self.is_running, tick(self, now)
        if was_running and not self.is_running:
            router.is_up.clear()
            threading.Thread(target=restore).start()
        return actions

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Rounds, "tick", tick_and_cut)
        session = train(router.address, "a", lambda _: None)
    wait_for((run.directory / "summary.json").exists, "the results are saved")
    return session


def test_the_last_rounds_wait_for_a_learner_whose_link_pauses(tmp_path: Path) -> None:
    # Overwriting would also lose the steps during each merge, of which a busy machine takes several.
    with (
        syncer_run(tmp_path, open_length=True, sync_every=48, fragments=12, adopt="rebase") as run,
        Router(run.port) as router,
    ):
        cut_off_at_the_end(run, router, until=lambda: is_lost(run, "a"))
    assert min(float(tensor.min()) for tensor in load_file(tmp_path / "model.safetensors").values()) > 0.8 * STEPS
    assert json.loads((tmp_path / "summary.json").read_text())["missing_work"] == ""


def test_work_that_never_arrives_is_reported_by_the_syncer_and_the_learner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ending, "DRAIN_SECONDS", 3.5)
    with (
        logged(tmp_path) as events,
        syncer_run(tmp_path, open_length=True, sync_every=48, fragments=12) as run,
        Router(run.port) as router,
    ):
        run.stop()
        run.start(open_length=True, drain_seconds=30.0)
        assert cut_off_at_the_end(run, router, until=lambda: run.syncer.finished).finished
    untrained = sum(not tensor.any() for tensor in load_file(tmp_path / "model.safetensors").values())
    report = json.loads((tmp_path / "summary.json").read_text())["missing_work"]
    assert f"{untrained} of 12 fragments" in report
    assert "tokens of a" in report
    assert sorted((event.get("learner", ""), event["message"]) for event in events("work_missing")) == [
        ("", report),
        ("a", report),
    ]


def test_a_live_learner_that_misses_the_last_rounds_is_reported(tmp_path: Path) -> None:
    with syncer_run(tmp_path, open_length=True, sync_every=48, grace_seconds=0.5) as run:

        def evaluate_at_the_end(session: Session) -> None:
            if session.local_steps == STEPS // 2:
                wait_for(lambda: run.syncer.finished or run.rounds.ending.state == "drained", "the run ends", 90)

        def keep_ahead(_session: Session) -> None:
            wait_for(lambda: "busy" in run.rounds.members.by_name, "both have joined")

        busy = threading.Thread(target=train, args=(run.address, "busy", evaluate_at_the_end), daemon=True)
        busy.start()
        train(run.address, "a", keep_ahead)
        busy.join()
        wait_for((run.directory / "summary.json").exists, "the results are saved")
    assert "tokens of busy" in json.loads((tmp_path / "summary.json").read_text())["missing_work"]


def test_a_learner_whose_router_forgot_it_reconnects_and_gets_the_model_of_a_run_that_ended_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sockets, "RECONNECT_SECONDS", 6.0)
    with syncer_run(tmp_path, steps=60) as run, Router(run.port) as router:
        run.stop()
        run.start(drain_seconds=30.0)
        desktop = threading.Thread(target=train, args=(run.address, "desktop", lambda _: None, None), daemon=True)
        desktop.start()

        def sleep_once(session: Session) -> None:
            if session.local_steps == 5:
                router.forget_connections()

        began = time.monotonic()
        laptop = train(router.address, "laptop", sleep_once, None)
        assert time.monotonic() - began < sockets.DEAD_CONNECTION_SECONDS
        assert laptop.adapter.versions == tuple(run.store.model.versions)
        desktop.join()


def test_a_syncer_whose_router_forgot_it_reconnects(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sockets, "RECONNECT_SECONDS", 2.0)
    with syncer_run(tmp_path) as run, Router(run.port) as router:
        run.stop()
        port, run.port = run.port, int(router.address.rpartition(":")[2])
        run.start()
        run.port = port
        learner = run.learner("a", merges=0)
        learner.wait_joined()
        router.forget_connections()
        assert learner.merge().version == 1  # within 30 s; libzmq alone takes 60
        run.stop()


def test_heartbeats_write_no_log_entries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shorten_intervals(monkeypatch)
    with syncer_run(tmp_path, sync_every=3000, checkpoint_every=0) as run:
        monkeypatch.setattr(write_ahead, "REQUEST_SECONDS", 0.1)
        learner = run.learner("a")
        update = learner.merge()
        position = run.core.wal.position
        learner.wait_heard(SyncerHeartbeat, lambda heartbeat: heartbeat.t > update.t + 30)
        assert run.core.wal.position <= position + 1  # the join may still be logged


def test_a_discarded_last_delta_is_not_called_delivered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(last_deltas, "MAX_HELD", 2)
    with logged(tmp_path) as events, syncer_run(tmp_path, quorum=2, codec_up="int8") as run:
        for name in "abc":
            with join(network(), None, address=run.address, name=name) as session:
                session.step(tokens=10)
    assert [len(events(f"last_deltas_{what}")) for what in ("delivered", "discarded")] == [2, 1]
    assert events("last_deltas_discarded")[0]["fragments"] == 3
