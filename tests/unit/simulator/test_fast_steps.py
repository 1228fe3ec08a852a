"""Steps that are much shorter than a round trip, or than a machine's jitter, in virtual time."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from random import Random
from typing import Any

import pytest
from decoupled_diloco.common.config import RunSettings, heartbeat_interval
from decoupled_diloco.common.data.job import Job
from decoupled_diloco.common.net.messages import Delta, Message
from decoupled_diloco.monitor.plan.request import Machine
from decoupled_diloco.syncer.protocol.actions import Event
from diloco_lab.simulator.network import NetworkPath
from diloco_lab.simulator.settings import ClusterPlan, FailureModel
from diloco_lab.simulator.virtual_run import RunOutcome, counting_run, in_cluster
from scripted_run import Run

STEPS = 1200
STEP_SECONDS = 0.004


@dataclass(frozen=True, kw_only=True)
class BusyPath(NetworkPath):
    """A loopback link on a busy machine. Most deltas are delayed by up to 7 steps, and one in twenty by 30."""

    def delays(self, message: Message, learner: str, now: float) -> Iterable[float]:
        del now
        if not isinstance(message, Delta):
            return (self.latency_seconds,)
        random = Random(f"{learner} {message.round_id}")
        return (self.latency_seconds + (0.12 if random.random() < 0.05 else random.uniform(0, 0.03)),)


def two_learners(path: NetworkPath, steps: int = STEPS, **settings: Any) -> Run:
    """Return a run whose steps add 1 to every weight, so that the final model shows how many steps it contains."""
    run = Run(2, path, steps=steps, **settings)
    for name in "ab":
        run.add(name, Job(), lambda me: me.train(STEP_SECONDS))
    return run


def counted(machines: str, step_seconds: float, steps: int, learners: int) -> RunOutcome:
    """Run a model of 11 million parameters, without its tensors."""
    run = counting_run(RunSettings(steps=steps), 11 * 10**6, 1000)
    plan = ClusterPlan(learners=learners, step_seconds=step_seconds, machines=machines, latency_seconds=0.001)
    return in_cluster(run, plan, FailureModel()).run()


@pytest.mark.parametrize("round_trip_steps", [1, 8, 24])
def test_the_final_model_contains_the_steps_taken_during_merges(round_trip_steps: int) -> None:
    run = two_learners(NetworkPath(latency_seconds=round_trip_steps * STEP_SECONDS / 2))
    steps_in_fragments = run.finish(*run.learners)
    own_steps = [learner.session.local_steps for learner in run.learners]
    assert steps_in_fragments == pytest.approx([sum(own_steps) / 2] * 4, rel=0.02)


def test_jitter_of_many_steps_loses_no_work() -> None:
    run = two_learners(BusyPath(latency_seconds=0.001))
    run.finish(*run.learners)
    tokens = run.rounds.accounts.ledger.total()
    assert tokens.merged >= 0.99 * tokens.reported
    assert run.rounds.accounts.versions[0] >= 25, "waiting for the deltas must not halve the 50 cycles"


def test_rounds_keep_their_pace_beside_a_learner_that_is_too_far() -> None:
    path = NetworkPath(latency_seconds=0.001, machines={"far": Machine(rtt_ms=600)})
    run = Run(2, path, steps=5 * STEPS, sync_every=24)
    for name in ("a", "b", "far"):
        run.add(name, Job(), lambda me: me.train(STEP_SECONDS))
    run.finish()
    assert run.rounds.accounts.versions[0] >= 0.9 * 5 * STEPS / 24


def test_rounds_keep_their_pace_beside_a_learner_that_is_too_slow() -> None:
    run = two_learners(NetworkPath(latency_seconds=0.001), sync_every=24)
    run.add("slow", Job(), lambda me: me.train(30 * STEP_SECONDS))
    run.finish()
    assert run.rounds.accounts.versions[0] >= 0.9 * STEPS / 24


def test_rounds_keep_their_pace_until_a_killed_learner_is_declared_lost() -> None:
    run = Run(2, NetworkPath(latency_seconds=0.001), steps=400, sync_every=12)
    _, killed = (run.add(name, Job(), lambda me: me.train(0.03)) for name in "ab")
    rounds_opened = []
    run.network.at(2.0, killed.link.abandon)
    for seconds in (2.0, 4.4):
        run.network.at(seconds, lambda: rounds_opened.append(run.rounds.clock.round_id))
    run.finish()
    assert rounds_opened[1] - rounds_opened[0] >= 0.9 * 4 * 2.4 / (12 * 0.03)


def test_the_interval_rises_before_thin_uplinks_have_lost_much() -> None:
    link = "rtt_ms=90,up_mbit=20,down_mbit=1000"
    outcome = counted(f"2:{link} 3:{link}", step_seconds=0.015, steps=4000, learners=3)
    assert min(learner.merged_share or 0 for learner in outcome.learners) >= 0.97


def test_a_spike_in_latency_does_not_raise_the_interval() -> None:
    class SpikingPath(NetworkPath):
        def delays(self, message: Message, learner: str, now: float) -> Iterable[float]:
            del message
            is_in_spike = learner == "b" and 5.0 < now < 6.5
            return (self.latency_seconds + (0.2 if is_in_spike else 0.0),)

    run = two_learners(SpikingPath(latency_seconds=0.005), steps=3000)
    run.finish()
    assert run.rounds.accounts.ledger.total().lost > 0, "rounds have continued without the delayed learner"
    assert run.rounds.clock.schedule.H == 24


@pytest.mark.parametrize(("step_seconds", "expected"), [(0.0, 1.0), (0.5, 1.0), (0.01, 0.64), (1e-9, 0.2)])
def test_heartbeats_are_more_frequent_only_with_very_short_steps(step_seconds: float, expected: float) -> None:
    assert heartbeat_interval(step_seconds, usual_seconds=1.0) == pytest.approx(expected)


@pytest.mark.parametrize(("adopt", "warnings"), [("rebase", 0), ("overwrite", 1)])
def test_a_run_that_loses_a_fifth_of_its_work_ends_with_a_warning(adopt: str, warnings: int) -> None:
    run = two_learners(NetworkPath(latency_seconds=4 * STEP_SECONDS), sync_every=24, adopt=adopt)
    last_actions: list[object] = []
    run.network.at_finish = lambda: last_actions.extend(run.network.syncer.actions)
    run.finish()
    events = [action for action in last_actions if isinstance(action, Event) and action.is_warning]
    assert ["--adopt rebase" in event.fields["message"] for event in events] == [True] * warnings
