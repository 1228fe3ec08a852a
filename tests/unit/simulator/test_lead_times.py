"""Far, slow and dishonest learners in the virtual network, at a fixed interval."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.config import RunSettings, preset
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.net.messages import Delta, LearnerHeartbeat, Message
from decoupled_diloco.syncer.protocol.weighting import Weighting
from decoupled_diloco.syncer.rounds.types import ClosedRound
from diloco_lab.simulator.network import NetworkPath, VirtualNetwork
from diloco_lab.simulator.replay import replay_decisions
from diloco_lab.simulator.settings import ClusterPlan, FailureModel
from diloco_lab.simulator.tape_reader import read_tape
from diloco_lab.simulator.virtual_run import VirtualRun, counting_run, in_cluster
from logged import logged

H, CYCLES = 24, 7


def cluster(
    machines: str, step: float = 0.2, learners: int = 3, tape: Path | None = None, **changes: Any
) -> VirtualRun:
    plan = ClusterPlan(learners=learners, step_seconds=step, machines=machines, latency_seconds=0.001)
    settings = RunSettings(**{"steps": CYCLES * H, "sync_every": H, **changes})
    return in_cluster(counting_run(settings, 10**7, 1000, tape=tape), plan, FailureModel())


def last_cycles(run: VirtualRun, cycles: int = 3) -> list[ClosedRound]:
    """Run to the end, and return the rounds of the last regular cycles in round order."""
    rounds, merge = [], run.store.merge

    def record(closed: ClosedRound, weighting: Weighting) -> Any:
        rounds.append(closed)
        return merge(closed, weighting)

    run.store.merge = record  # type: ignore[method-assign, assignment]
    run.run()
    regular = [closed for closed in rounds if not closed.round.drains]
    return sorted(regular, key=lambda closed: closed.round.round_id)[-cycles * H :]


def merged_steps(rounds: list[ClosedRound]) -> dict[int, float]:
    """Mean number of inner steps that a round merges, by learner number."""
    steps: dict[int, float] = defaultdict(float)
    for answer in (answer for closed in rounds for answer in closed.answers):
        steps[int(answer.who[0][-1])] += answer.steps / len(rounds)
    return steps


def cycle_seconds(rounds: list[ClosedRound]) -> float:
    return H * (rounds[-1].round.begins_at - rounds[0].round.begins_at) / (len(rounds) - 1)


@pytest.mark.parametrize(
    ("machines", "step", "least_steps"),
    [
        ("3:rtt_ms=200,up_mbit=10,down_mbit=50", 0.2, (22, 22, 19)),
        ("3:rtt_ms=150", 0.03, (22, 22, 17)),
        ("1:rtt_ms=150 2:rtt_ms=150 3:rtt_ms=150", 0.03, (17, 17, 17)),
        ("2:slowdown=3 3:slowdown=10", 0.2, (22, 6, 1.2)),
        ("2:slowdown=10 3:slowdown=10", 0.05, (22, 1.2, 1.2)),
        ("1:rtt_ms=150 2:rtt_ms=150 3:slowdown=4", 0.03, (17, 17, 4)),
    ],
)
def test_far_and_slow_learners_are_merged_at_the_pace_of_the_fast_ones(
    machines: str, step: float, least_steps: tuple[float, ...], tmp_path: Path
) -> None:
    rounds = last_cycles(cluster(machines, step, tape=tmp_path))
    steps = merged_steps(rounds)
    assert all(steps[number] >= least for number, least in enumerate(least_steps, 1)), steps
    assert cycle_seconds(rounds) == pytest.approx(H * step, rel=0.05)
    assert replay_decisions(read_tape(tmp_path)).complete


def test_steps_that_are_longer_than_the_grace_limit_are_merged() -> None:
    rounds = last_cycles(cluster("2:slowdown=1.03 3:slowdown=1.07", grace_seconds=0.05, steps=3 * H), cycles=1)
    assert {len(closed.answers) for closed in rounds} == {3}


def test_slow_merges_do_not_shut_out_a_far_learner() -> None:
    run = cluster("3:rtt_ms=800", steps=4 * H)
    run.merge_seconds = 0.3
    assert merged_steps(last_cycles(run, cycles=1))[3] >= 17


def test_a_hopeless_uplink_with_half_of_the_compute_does_not_slow_the_run() -> None:
    rounds = last_cycles(cluster("1:slowdown=1.03 2:up_mbit=0.5", learners=2, steps=4 * H), cycles=2)
    assert cycle_seconds(rounds) == pytest.approx(H * 0.2, rel=0.1)


def test_the_published_schedule_asks_no_learner_early() -> None:
    assert merged_steps(last_cycles(cluster("3:rtt_ms=150", 0.03, **preset("paper", 3))))[3] == 0


def test_a_learner_that_misses_only_the_first_round_gets_no_warning(tmp_path: Path) -> None:
    run = cluster("2:slowdown=1.7 3:slowdown=2.3 4:slowdown=3", 5.5, learners=4, fragments=1, overlap=1)
    with logged(tmp_path) as events:
        rounds = last_cycles(run)
        assert events("work_lost") == []
    assert [len(closed.answers) for closed in rounds[:2]] == [3, 4]


def test_a_thin_uplink_sends_a_rotating_subset_and_is_advised(tmp_path: Path) -> None:
    """The link carries a third of the model per cycle."""
    run = cluster("3:rtt_ms=50,up_mbit=3", steps=9 * H)
    with logged(tmp_path) as events:
        rounds = last_cycles(run, cycles=6)
        (warning,) = events("work_lost")
    sent = [closed.round.fragment for closed in rounds if len(closed.answers) == 3]
    assert len(sent) / len(rounds) == pytest.approx(0.32, abs=0.04)
    assert set(sent) == set(range(H))
    assert merged_steps(rounds)[1] >= 22
    member = run.rounds.members.by_name["learner-3"]
    assert member.rejected <= 5
    assert member.link.rtt_seconds == pytest.approx(0.05)
    assert all(each in warning["message"] for each in ("uplink", "69"))
    assert "--sync-every 86" in warning["message"]


def test_rounds_go_on_if_every_uplink_is_thin() -> None:
    rounds = last_cycles(cluster("1:up_mbit=5 2:up_mbit=6 3:up_mbit=7", steps=4 * H), cycles=2)
    assert {closed.round.fragment for closed in rounds} == set(range(H))
    assert all(steps >= 10 for steps in merged_steps(rounds).values())
    assert len(merged_steps(rounds)) == 3


@dataclass(frozen=True, kw_only=True)
class ChangingPath(NetworkPath):
    extra_seconds: Callable[[Message, float], float]

    def delays(self, message: Message, learner: str, now: float) -> Iterable[float]:
        return (0.001 + (self.extra_seconds(message, now) if learner == "learner-3" else 0.0),)


@pytest.mark.parametrize(
    ("extra_seconds", "least_steps"),
    [
        pytest.param(lambda _, now: 0.5 * (now > 5), 17, id="the latency rises"),
        pytest.param(lambda _, now: 0.5 * (now < 5), 22, id="the latency falls"),
        pytest.param(lambda m, now: (10 - now) * (isinstance(m, Delta) and 4 < now < 10), 22, id="uploads stall"),
        pytest.param(lambda m, now: 4.0 * (isinstance(m, Delta) and now < 5), 22, id="a hopeless link recovers"),
    ],
)
def test_lead_times_follow_a_link_that_changes(extra_seconds: Callable[..., float], least_steps: int) -> None:
    run = cluster("")
    run.path = ChangingPath(extra_seconds=extra_seconds)
    steps = merged_steps(last_cycles(run, cycles=2))
    assert steps[1] >= 22
    assert steps[3] >= least_steps


@pytest.mark.parametrize(
    ("kind", "lie"),
    [
        (LearnerHeartbeat, {"step_seconds": 1e-300}),
        (LearnerHeartbeat, {"step_seconds": 1e12}),
        (LearnerHeartbeat, {"step_seconds": 0.09}),
        (LearnerHeartbeat, {"echo": 0.0}),
        (LearnerHeartbeat, {"echo": 1e12}),
        (Delta, {"waited_seconds": 1e12}),
    ],
    ids=str,
)
def test_impossible_timings_do_not_change_the_pace_of_the_others(
    kind: type[Message], lie: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    send = VirtualNetwork.to_syncer

    def forge(network: VirtualNetwork, link: Any, message: Message) -> float:
        lies = link.name == "learner-3" and isinstance(message, kind)
        return send(network, link, replace(message, **lie) if lies else message)

    monkeypatch.setattr(VirtualNetwork, "to_syncer", forge)
    rounds = last_cycles(cluster("", steps=5 * H), cycles=2)
    assert merged_steps(rounds)[1] >= 21
    gaps = [later.round.begins_at - earlier.round.begins_at for earlier, later in pairwise(rounds)]
    assert gaps == pytest.approx([0.2] * len(gaps), rel=0.1)


@pytest.mark.parametrize("machines", ["2", "2:rtt=5", "x:slowdown=2", "3:slowdown=2", "1:slowdown=nan", "1:up_mbit=-1"])
def test_invalid_machines_are_refused(machines: str) -> None:
    with pytest.raises(SettingError, match="--machines"):
        ClusterPlan(learners=2, machines=machines)
