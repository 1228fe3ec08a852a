"""Global steps between heartbeats."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from decoupled_diloco.common.net.messages import SyncerHeartbeat
from decoupled_diloco.learner.state.timing import Progress, RunClock


def heartbeat(**more: Any) -> SyncerHeartbeat:
    rows: dict[str, Any] = {
        "run": "r",
        "term": 1,
        "state": "running",
        "t": 10,
        "steps": 100,
        "step_seconds": 0.5,
        "syncer": 1,
        "pacer": ("a", 1),
    }
    return SyncerHeartbeat(**(rows | more))


def test_progress_moves_between_heartbeats_by_steps_of_the_typical_length() -> None:
    clock = RunClock()
    clock.receive(heartbeat(), 50.0)
    assert clock.progress(50.0) == Progress(10.0, 100)
    for _ in range(4):
        clock.count_step(0.25)
    assert clock.progress(51.0).exact == 12.0
    assert clock.progress(51.0).step == 12
    assert clock.progress(51.0).fraction == 0.12


def test_progress_waits_when_no_step_is_taken_and_keeps_a_small_lead() -> None:
    clock = RunClock()
    clock.receive(heartbeat(), 50.0)
    assert clock.progress(1000.0).exact == 10.0
    clock.count_step(2.0)
    assert clock.progress(1000.0).exact == 14.0
    clock.receive(heartbeat(t=11), 1000.0)
    clock.note_merge(11, 1000.0)
    assert clock.progress(1000.0).exact == 14.0


def test_a_false_step_time_at_the_start_does_not_end_the_run() -> None:
    clock = RunClock()
    clock.receive(heartbeat(t=0, step_seconds=0.001), 0.0)
    clock.count_step(1.0)
    assert clock.counted_step(1.0) == 1
    clock.receive(heartbeat(t=1, step_seconds=1.0, pacer=("b", 1)), 1.0, is_pacer=True)
    clock.count_step(1.0)
    assert (clock.counted_step(2.0), clock.is_over) == (2, False)
    clock.note_merge(1, 2.0)
    assert clock.progress(2.0).step == 2


def test_progress_goes_back_with_the_model() -> None:
    clock = RunClock()
    clock.receive(heartbeat(t=50, versions=(5,)), 0.0)
    assert clock.progress(0.0).step == 50
    clock.receive(heartbeat(t=48, term=2, versions=(5,)), 1.0)
    assert clock.progress(1.0).step == 50
    clock.receive(heartbeat(t=30, term=3, versions=(3,)), 2.0)
    assert clock.progress(2.0).step == 30


def test_progress_never_passes_the_end_and_does_not_move_while_the_run_drains() -> None:
    clock = RunClock()
    clock.receive(heartbeat(t=99), 0.0)
    clock.count_step(2.0)
    assert clock.progress(2.0).exact == 99.0, "only the pacer takes the last step"
    clock.receive(heartbeat(t=100), 2.0)
    assert clock.progress(2.0).exact == 100.0
    clock = RunClock()
    clock.receive(heartbeat(t=90, state="draining", ended_early="stopped"), 0.0)
    assert clock.progress(2.0).exact == 90.0
    clock.receive(heartbeat(t=90, state="finished"), 3.0)
    assert clock.progress(3.0).fraction == 1.0


def test_progress_is_zero_before_the_first_heartbeat() -> None:
    assert RunClock().progress(5.0).fraction == 0.0


def test_a_run_that_has_no_length_yet_is_not_over() -> None:
    clock = RunClock()
    clock.receive(heartbeat(t=0, steps=0, pacer=None), 0.0)
    assert (clock.is_over, clock.progress(1.0)) == (False, Progress(0.0, 0))


def test_the_pacer_does_not_train_on_while_the_end_is_being_logged() -> None:
    clock = RunClock()
    last = SyncerHeartbeat(
        run="run", term=1, state="running", t=9, steps=10, step_seconds=0.1, syncer=1, initial_learners=1
    )
    clock.receive(replace(last, pacer=("a", 1)), 0.0, is_pacer=True)
    clock.count_step(0.1)
    clock.receive(replace(last, t=10), 0.1)
    assert clock.is_over
