"""Schedules of torch, taken at the progress of the run."""

from __future__ import annotations

import math
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from decoupled_diloco.adapters.learning_rate import follow_run
from decoupled_diloco.learner.state.timing import Progress
from torch import nn
from torch.optim import lr_scheduler as schedules

# In PyTorch 2.6, SequentialLR triggers this warning itself.
pytestmark = pytest.mark.filterwarnings("ignore:The epoch parameter in:UserWarning")

STEPS = 40
FOLLOWED: dict[str, Callable[[Any], Any]] = {
    "lambda": lambda optimizer: schedules.LambdaLR(optimizer, lambda step: 1 / (step + 1)),
    "cosine": lambda optimizer: schedules.CosineAnnealingLR(optimizer, STEPS),
    "one cycle": lambda optimizer: schedules.OneCycleLR(optimizer, 0.5, total_steps=STEPS + 1),
    "steps": lambda optimizer: schedules.StepLR(optimizer, 7),
    "warm-up, then another": lambda optimizer: schedules.SequentialLR(
        optimizer, [schedules.LinearLR(optimizer, total_iters=5), schedules.ExponentialLR(optimizer, 0.9)], [5]
    ),
}


def session_at(fraction: float) -> Any:
    adapter = SimpleNamespace(declare_schedule=lambda _: None)
    return SimpleNamespace(name="me", learning_rate=lambda _: 1.0, progress=Progress(fraction, 1), adapter=adapter)


def optimizer() -> torch.optim.Optimizer:
    first, second = (nn.Parameter(torch.zeros(2)) for _ in range(2))
    groups: list[dict[str, Any]] = [{"params": [first]}, {"params": [second], "lr": 0.5}]
    return torch.optim.AdamW(groups, lr=0.1)


def options(of: torch.optim.Optimizer) -> list[float]:
    return [option for group in of.param_groups for option in (group["lr"], *group["betas"])]


@pytest.mark.parametrize("first_estimate", [0.0, 0.99])
@pytest.mark.parametrize("schedule", FOLLOWED.values(), ids=FOLLOWED)
def test_a_schedule_follows_the_run(schedule: Callable[[Any], Any], first_estimate: float) -> None:
    here, alone = optimizer(), optimizer()
    session = session_at(first_estimate)
    set_rates, expected = follow_run(schedule(here), session, STEPS), schedule(alone)
    assert set_rates is not None
    for step in range(STEPS):
        session.progress = Progress(step / STEPS, 1)
        set_rates()
        assert options(here) == pytest.approx(options(alone)), step
        alone.step()
        expected.step()


@pytest.mark.parametrize(
    ("schedule", "period"),
    [(schedules.ReduceLROnPlateau, 1), (FOLLOWED["cosine"], math.inf)],
    ids=["one that needs the loss", "one that is stepped at unknown times"],
)
def test_any_other_schedule_stays_as_it_is(schedule: Callable[[Any], Any], period: float) -> None:
    here: Any = optimizer()
    session = session_at(1.0)
    assert follow_run(schedule(here), session, STEPS, period) is None
    assert options(here) == options(optimizer())


def test_a_fast_learner_may_take_more_steps_than_one_cycle_has() -> None:
    here = optimizer()
    session = session_at(0.0)
    schedule = schedules.OneCycleLR(here, 0.5, total_steps=STEPS)
    set_rates = follow_run(schedule, session, STEPS)
    assert set_rates is not None
    for step in range(3 * STEPS):
        here.step()
        schedule.step()
        session.progress = Progress(min(1, step / (2 * STEPS)), 1)
        set_rates()
    assert here.param_groups[0]["lr"] == pytest.approx(here.param_groups[0]["min_lr"])


@pytest.mark.parametrize("schedule", FOLLOWED.values(), ids=FOLLOWED)
def test_a_restored_schedule_is_read_at_the_global_step(schedule: Callable[[Any], Any]) -> None:
    here, fresh = optimizer(), optimizer()
    restored = schedule(here)
    here.step()
    for _ in range(30):
        restored.step()
    session = session_at(0.5)
    follow_run(restored, session, STEPS)
    follow_run(schedule(fresh), session, STEPS)
    assert options(here) == pytest.approx(options(fresh))


@pytest.mark.parametrize("schedule", FOLLOWED.values(), ids=FOLLOWED)
def test_shared_epochs_hold_the_peak_and_then_run_the_whole_decay(schedule: Callable[[Any], Any]) -> None:
    here, alone, session = optimizer(), optimizer(), session_at(0.0)
    set_rates, expected, rates = follow_run(schedule(here), session, STEPS), schedule(alone), []
    assert set_rates is not None
    for _ in range(STEPS):
        rates.append(alone.param_groups[0]["lr"])
        alone.step()
        expected.step()
    for step, learners, rate in [(20, 4, max(rates)), (35, 2, rates[30]), (36, 4, rates[32]), (39, 4, rates[38])]:
        session.progress = Progress(step, STEPS, learners)
        set_rates()
        assert here.param_groups[0]["lr"] == pytest.approx(rate)
