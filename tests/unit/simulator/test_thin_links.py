"""Thin links in the virtual network: what is fetched, and what the user is told."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.config import RunSettings
from decoupled_diloco.common.net.messages import Delta, Message, Update
from decoupled_diloco.common.run.metrics import Status
from decoupled_diloco.monitor.plan.request import Machine
from decoupled_diloco.syncer.status.advice import advise
from diloco_lab.simulator.learner_lifetimes import VirtualMember, steady
from diloco_lab.simulator.network import NetworkPath, VirtualLink
from diloco_lab.simulator.virtual_run import VirtualRun, counting_run
from logged import logged

P = 8


@dataclass(frozen=True, kw_only=True)
class Counted(NetworkPath):
    """Counts the far learner's messages by kind, and adds `delay` seconds to them (None = lost)."""

    delay: Callable[[Message, float], float | None]
    kinds: Counter[str] = field(default_factory=Counter)

    def delays(self, message: Message, learner: str, now: float) -> Iterable[float]:
        is_fetched_update = isinstance(message, Update) and message.is_addressed
        self.kinds["fetched update" if is_fetched_update else message.KIND] += learner == "far"
        delay = self.delay(message, now) if learner == "far" else 0.0
        return () if delay is None else (self.latency_of(learner) + delay,)


def cluster(
    far: Machine,
    *,
    step: float = 0.3,
    delay: Callable[[Message, float], float | None] = lambda *_: 0.0,
    **settings: Any,
) -> tuple[VirtualRun, Counter[str]]:
    """Two near learners and a far one, with 0.5 M parameters."""
    run = counting_run(RunSettings(**{"fragments": P, **settings}), 500_000, 1000)
    run.members = [
        VirtualMember(name, [(steady(step), math.inf)], life_steps=far.life_steps * (name == "far"))
        for name in ("a", "b", "far")
    ]
    run.path = path = Counted(latency_seconds=0.001, machines={"far": far}, delay=delay)
    run.horizon_seconds = 1000
    return run, path.kinds


def watch(monkeypatch: pytest.MonkeyPatch, observe: Callable[[VirtualLink], None]) -> None:
    wake = VirtualLink.wake

    def watched(link: VirtualLink) -> None:
        if link.name == "far":
            observe(link)
        wake(link)

    monkeypatch.setattr(VirtualLink, "wake", watched)


@pytest.mark.parametrize("begins", [0.0, 5.0], ids=["at the start", "late"])
def test_a_join_on_a_thin_downlink_fails_with_advice_that_works(monkeypatch: pytest.MonkeyPatch, begins: float) -> None:
    def join(sync_every: int, steps: int) -> tuple[float, str]:
        """Return how long the download takes, and the error that join() raises then."""
        results = []

        def observe(link: VirtualLink) -> None:
            if link.has_joined:
                results.append((link.now() - begins, link.mailbox.connection.slow_downlink))
                link.abandon()

        run, kinds = cluster(Machine(rtt_ms=200, down_mbit=0.6), steps=steps, sync_every=sync_every)
        run.members = [run.members[0], VirtualMember("far", [(steady(0.3, begins=begins), math.inf)])]
        with monkeypatch.context() as patch:
            watch(patch, observe)
            run.run()
        assert kinds["fetch"] == P
        return results[0]

    _, error = join(8, 130)
    [(rate, advised, predicted, unit)] = re.findall(
        r"delivers (\S+) kbit/s.* --sync-every (\d+).* about (\S+) (s|min)", error
    )
    assert float(rate) == pytest.approx(600, rel=0.05)
    seconds, error = join(int(advised), 130)
    assert error == ""
    assert seconds < float(predicted) * (60 if unit == "min" else 1)


def test_a_downlink_that_becomes_too_thin_is_named_and_gets_no_fetches(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    watch(monkeypatch, lambda link: setattr(link.down, "megabit", 0.1 * link.has_joined))
    run, kinds = cluster(Machine(), steps=170)
    with logged(tmp_path) as events:
        run.run()
    assert re.search(r"its downlink delivers 100 kbit/s.* --sync-every 13\d ", events("work_lost")[0]["message"])
    assert kinds["fetch"] == P


@pytest.mark.parametrize("rtt_ms", [2, 150])
def test_a_lost_update_is_repaired_even_if_cycles_are_short(rtt_ms: int) -> None:
    def lose(message: Message, _: float) -> float | None:
        if isinstance(message, Update) and not message.is_addressed:
            return None if (message.fragment, message.version) == (3, 3) else 0.0
        return 0.0

    run, kinds = cluster(Machine(rtt_ms=rtt_ms), step=0.03, steps=192, delay=lose)
    run.run()
    assert (kinds["fetched update"], kinds["keyframe"]) == (1, P)


@pytest.mark.parametrize(
    ("far", "settings"),
    [
        pytest.param(Machine(up_mbit=0.05, life_steps=40), {"steps": 240}, id="short lives"),
        pytest.param(Machine(up_mbit=0.02), {"steps": 140, "sync_every": 70}, id="two cycles"),
    ],
)
def test_a_thin_uplink_is_named(far: Machine, settings: dict[str, Any], tmp_path: Path) -> None:
    with logged(tmp_path) as events:
        cluster(far, **settings)[0].run()
    assert "uplink" in events("work_lost")[0]["message"]


def test_the_summary_names_a_thin_uplink_after_all_learners_have_left(monkeypatch: pytest.MonkeyPatch) -> None:
    links: list[VirtualLink] = []
    watch(monkeypatch, links.append)
    run, _ = cluster(Machine(up_mbit=0.05), steps=240)
    run.run()
    assert not run.rounds.may_answer()

    summary = links[0]._network.syncer.status.summary(run.rounds, "finished", "")
    assert summary is not None
    status = Status.from_json(summary)
    (lost,) = [advice for advice in advise(status.run, status.learners) if advice.kind == "work_lost"]
    assert "its uplink needs" in lost.message


def test_an_uplink_that_stalls_is_not_mistaken_for_slow_steps(tmp_path: Path) -> None:
    run, _ = cluster(Machine(), steps=170, delay=lambda message, now: -now % 5 * isinstance(message, Delta))
    with logged(tmp_path) as events:
        run.run()
    assert "uplink" in events("work_lost")[0]["message"]


def test_a_healthy_far_learner_gets_no_warning(tmp_path: Path) -> None:
    with logged(tmp_path) as events:
        cluster(Machine(rtt_ms=8000), step=1.0, steps=130, fragments=24, sync_every=24)[0].run()
    assert events("messages_rejected") + events("work_lost") == []
