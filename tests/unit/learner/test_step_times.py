"""Where the training thread's seconds go."""

from __future__ import annotations

import pytest
from decoupled_diloco.learner.state.timing import StepTimer


def test_the_first_step_is_left_out_of_the_step_time() -> None:
    timer = StepTimer(0.0)
    timer.enter(30.0)  # it compiled
    timer.leave(30.5)
    assert timer.step_seconds == 0.0
    timer.enter(31.5)
    timer.leave(31.5)
    assert timer.step_seconds == 1.0
    timer.enter(33.5)
    assert timer.step_seconds == pytest.approx(1.2)
    assert timer.inner_seconds == pytest.approx(33.0)
    assert timer.session_seconds == pytest.approx(0.5)


def test_one_long_pause_does_not_make_a_learner_slow() -> None:
    timer = StepTimer(0.0)
    for second in (1.0, 2.0, 3.0, 603.0):
        timer.enter(second)
        timer.leave(second)
    assert timer.step_seconds == pytest.approx(1.8)
    assert timer.inner_seconds == pytest.approx(603.0)


def test_an_evaluation_is_neither_a_step_nor_ours_but_for_the_swap() -> None:
    timer = StepTimer(0.0)
    timer.enter(1.0)
    timer.leave(1.0)
    timer.leave_out(10.0, ours=0.25)
    timer.enter(12.0)
    assert timer.step_seconds == pytest.approx(1.0)
    assert timer.session_seconds == pytest.approx(0.25)


def test_calls_without_an_optimizer_step_are_part_of_the_next_step() -> None:
    timer = StepTimer(0.0)
    timer.enter(1.0)
    timer.leave(1.0)
    for now in (2.0, 3.0):
        timer.enter(now, stepped=False)
        timer.leave(now)
    assert (timer.step_seconds, timer.last_step_at) == (0.0, 1.0)
    timer.enter(5.0)
    assert (timer.step_seconds, timer.last_step_at, timer.inner_seconds) == (4.0, 5.0, 5.0)
