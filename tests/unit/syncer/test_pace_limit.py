"""With keys, learners that join later cannot end a run by claiming steps, under any number of names."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
from decoupled_diloco.syncer.rounds.length import MAX_SPEEDUP
from decoupled_diloco.syncer.rounds.rounds import Rounds
from rounds_driver import SIZES, RoundsDriver, driven

STEPS, SECONDS = 100_000, 60


def run_beside_four(step_seconds: float, steps_per_second: int, lead: int) -> RoundsDriver:
    """One honest learner takes a step per second. Four later ones claim to be `lead` steps ahead of the run."""
    h = driven(0, steps=STEPS)
    h.rounds.set_length(STEPS, 1, 0.0, limits_pace=True)
    honest = h.join("honest", 1)
    others = [h.join(f"key-{number}", 1, step_seconds) for number in range(4)]
    for _ in range(SECONDS):
        honest.steps += 1
        is_pacer = h.rounds.clock.pacing.pacer is not None and h.rounds.clock.pacing.pacer.name == honest.name
        h.rounds.heartbeat(replace(honest.heartbeat(), t=h.rounds.clock.t + is_pacer), h.now)
        claimed = h.rounds.clock.t + lead
        for other in others:
            other.steps += steps_per_second
            h.rounds.heartbeat(replace(other.heartbeat(), t=claimed), h.now)
        h.tick(1.0)
    return h


@pytest.mark.parametrize(
    ("step_seconds", "steps_per_second", "lead"), [(0.2, 5, STEPS), (1e-5, STEPS, STEPS), (1e-3, 1000, 30)]
)
def test_implausible_claims_do_not_count(step_seconds: float, steps_per_second: int, lead: int) -> None:
    h = run_beside_four(step_seconds, steps_per_second, lead)
    assert h.rounds.is_running
    assert SECONDS - 5 <= h.rounds.clock.t <= SECONDS
    assert h.rounds.step_seconds == 1.0


def test_learners_that_are_really_faster_still_set_the_pace() -> None:
    assert run_beside_four(0.05, 20, 20).rounds.clock.t > 18 * SECONDS


def test_the_most_that_false_claims_can_gain_is_bounded() -> None:
    for lead in (MAX_SPEEDUP, MAX_SPEEDUP + 2, 2 * MAX_SPEEDUP):
        assert run_beside_four(1 / MAX_SPEEDUP, MAX_SPEEDUP, lead).rounds.clock.t <= (MAX_SPEEDUP + 2) * SECONDS


@pytest.mark.parametrize("has_reported", [False, True])
def test_a_learner_that_is_still_compiling_is_the_senior(*, has_reported: bool) -> None:
    h = driven(0, steps=STEPS)
    h.rounds.set_length(STEPS, 1, 0.0, limits_pace=True)
    h.rounds.join("honest", 1, h.now)
    others = [h.join(f"key-{number}", 1, 0.01) for number in range(4)]
    if has_reported:
        h.rounds.heartbeat(replace(others[0].heartbeat(), name="honest", incarnation=1, step_seconds=0.0), h.now)
    for other in others:
        h.rounds.heartbeat(replace(other.heartbeat(), t=STEPS), h.now)
    assert h.rounds.clock.t < 100


def test_the_first_to_report_after_a_restart_is_not_the_senior() -> None:
    h = run_beside_four(0.5, 2, 2)
    assert h.rounds.clock.pacing.pacer is not None
    before, pacer = h.rounds.clock.t, h.workers[h.rounds.clock.pacing.pacer.name]
    state, h.rounds = json.loads(json.dumps(h.rounds.to_json())), Rounds(h.rounds.settings, SIZES, term=2)
    h.rounds.resume(state, h.now)
    for worker, t in ((pacer, STEPS), (h.workers["honest"], before), (pacer, STEPS)):
        h.rounds.join(*worker.who, h.now)
        h.rounds.heartbeat(replace(worker.heartbeat(), t=t), h.now)
    assert (pacer.name, h.rounds.clock.t) == ("key-0", before)


def test_a_fast_pacer_keeps_its_steps_of_an_outage_beside_a_slow_senior() -> None:
    h = run_beside_four(0.5, 2, 2)
    before, pacer = h.rounds.clock.t, h.workers["key-0"]
    state, h.rounds = json.loads(json.dumps(h.rounds.to_json())), Rounds(h.rounds.settings, SIZES, term=2)
    h.rounds.resume(state, h.now)
    for worker, steps in ((h.workers["honest"], 30), (h.workers["honest"], 31), (pacer, 300)):
        h.rounds.join(*worker.who, h.now)
        h.rounds.heartbeat(replace(worker.heartbeat(), t=before + steps), h.now)
    assert h.rounds.clock.t == before + 300
