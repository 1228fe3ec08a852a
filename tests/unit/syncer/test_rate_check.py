"""Different learning rates are reported, but not equal schedules that are observed at different points."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from itertools import product

import pytest
from decoupled_diloco.common.net.messages import LearnerHeartbeat
from decoupled_diloco.syncer.protocol.rate_check import RateCheck

STEPS = 1000
SCHEDULES: dict[str, Callable[[int], float]] = {
    "constant": lambda _: 1.0,
    "decay": lambda step: 1 - step / STEPS,
    "warm-up": lambda step: min((step + 1) / 50, (STEPS - step) / 950),
    "long warm-up": lambda step: min((step + 1) / 400, (STEPS - step) / 600),
    "stairs": lambda step: 0.1 if step < 100 else 1.0,
}


@dataclass(kw_only=True)
class Learner:
    rate: float = 1e-3
    optimizer: str = "AdamW"
    period: int = 1
    """Global steps per local step."""
    absent: range = range(0)
    is_starter: bool = True
    counts_own_steps: bool = False
    ramps: bool = False
    steps: int = 0
    peak_lr: float = 0.0

    def step(self, schedule: Callable[[int], float], t: int) -> None:
        if t % self.period or t in self.absent:
            return
        rate = self.rate * schedule(self.steps if self.counts_own_steps else t)
        self.steps += 1
        self.peak_lr = max(self.peak_lr, rate * min(1, self.steps / 20) if self.ramps else rate)


def warnings_of(schedule: str, *learners: Learner, interval: int = 10) -> list[tuple[str, str]]:
    """Return the names of the lower and the higher learner in each warning. `interval` is in steps per heartbeat."""
    by_name = dict(zip("abc", learners, strict=False))
    check = RateCheck([(name, 1) for name, learner in by_name.items() if learner.is_starter], 0, STEPS)
    found = []
    for t, (index, (name, learner)) in product(range(STEPS), enumerate(by_name.items())):
        learner.step(SCHEDULES[schedule], t)
        if t % interval != index * interval // len(learners):
            continue
        heartbeat = LearnerHeartbeat(
            run="r",
            name=name,
            incarnation=1,
            term=1,
            local_steps=learner.steps,
            tokens=learner.steps,
            step_seconds=1.0,
            last_step_age_seconds=0.0,
            inner_seconds=0.0,
            session_seconds=0.0,
            since_first_step_seconds=0.0,
            peak_lr=learner.peak_lr,
            optimizer=learner.optimizer,
        )
        if higher := check.check(heartbeat, t):
            found.append((name, higher.name))
    return found


@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("interval", [1, 10, 40])
@pytest.mark.parametrize("factor", [2, 10])
def test_one_odd_learner_causes_one_warning(schedule: str, interval: int, factor: int) -> None:
    ((lower, _),) = warnings_of(schedule, Learner(), Learner(), Learner(rate=1e-3 / factor), interval=interval)
    assert lower == "c"
    ((_, higher),) = warnings_of(schedule, Learner(), Learner(), Learner(rate=1e-3 * factor), interval=interval)
    assert higher == "c"


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_a_slow_learner_with_a_tenth_of_the_rate_is_reported(schedule: str) -> None:
    assert warnings_of(schedule, Learner(), Learner(rate=1e-4, period=3)) == [("b", "a")]


@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("interval", [1, 10, 100])
def test_equal_schedules_cause_no_warning(schedule: str, interval: int) -> None:
    others = {
        "equal": Learner(),
        "slow": Learner(period=10),
        "slow, with a schedule of its own steps": Learner(period=3, counts_own_steps=True),
        "resumed without optimizer state": Learner(ramps=True),
        "joined in the decay": Learner(absent=range(700), is_starter=False, ramps=True),
        "compiled until the early decay": Learner(absent=range(240)),
        "compiled until the late decay": Learner(absent=range(450)),
        "suspended over the peak": Learner(absent=range(5, 450)),
    }
    for case, other in others.items():
        assert not warnings_of(schedule, Learner(), other, interval=interval), case


def test_different_kinds_of_optimizers_are_not_compared() -> None:
    assert not warnings_of("constant", Learner(), Learner(rate=0.02, optimizer="Muon"))
