"""Detects learners that share a job, but have clearly different learning rates. No I/O.

Heartbeats carry each learner's peak rate so far, and are sent at different times. During a warm-up, one learner may
report 1e-5 at its step 2, and another 1e-4 at its step 20. So the second report becomes a target for the first learner,
whose rate is only judged once it has taken as many steps, and at least MIN_STEPS more. By then it has passed the same
point of the schedule, whether that follows the run's progress or its own steps.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from ...common.net.messages import LearnerHeartbeat, Who

RATIO = 1.5
"""One peak rate must exceed another by this factor."""
EARLY_FRACTION = 0.25
"""Targets are only set in this first part of the run. A learner that takes its first step at its end, for example after
compiling, still reaches 75% of the peak of a linear decay, which RATIO tolerates."""
MIN_STEPS = 20
"""Covers the warm-up of a learner without optimizer state, and small differences in the learners' view of progress."""


@dataclass
class _Learner:
    optimizer: str = ""
    local_steps: int = 0
    target: LearnerHeartbeat | None = None
    due_steps: int = 0


class RateCheck:
    """Compares the peak rates of the `starters`, the learners that began the run together. Others may miss the peak."""

    def __init__(self, starters: Iterable[Who] = (), start_step: int = 0, end_step: int = 0) -> None:
        self._last_early_step = start_step + EARLY_FRACTION * (end_step - start_step)
        self._learners = {who: _Learner() for who in starters}
        self._highest: dict[str, LearnerHeartbeat] = {}
        """The first report of the highest rate, by kind of optimizer."""

    def check(self, heartbeat: LearnerHeartbeat, t: int) -> LearnerHeartbeat | None:
        """Return another learner's report if its rate is clearly higher. `t` is the global step."""
        learner = self._learners.get(heartbeat.who)
        if learner is None or not heartbeat.peak_lr or heartbeat.local_steps <= learner.local_steps:
            return None
        learner.local_steps = heartbeat.local_steps
        learner.optimizer = learner.optimizer or heartbeat.optimizer
        if heartbeat.optimizer != learner.optimizer or not learner.optimizer:
            return None
        highest = self._highest.setdefault(learner.optimizer, heartbeat)
        if heartbeat.peak_lr > highest.peak_lr:
            self._highest[learner.optimizer] = heartbeat

        target = learner.target
        if target is not None and heartbeat.local_steps < learner.due_steps:
            return None
        learner.target = None
        if target is not None and target.who in self._learners and target.peak_lr > RATIO * heartbeat.peak_lr:
            # One warning covers both, so that a single odd learner does not cause one for each of the others.
            del self._learners[heartbeat.who], self._learners[target.who], self._highest[learner.optimizer]
            return highest if highest.who == target.who else target
        if t <= self._last_early_step and highest.peak_lr > RATIO * heartbeat.peak_lr:
            learner.target = highest
            learner.due_steps = max(highest.local_steps, heartbeat.local_steps + MIN_STEPS)
        return None


def describe_rates(low: LearnerHeartbeat, high: LearnerHeartbeat) -> str:
    return (
        f"the learning rate of {low.name} has peaked at {low.peak_lr:.3g} so far, but that of {high.name} at "
        f"{high.peak_lr:.3g}; the model can end worse than on one machine, so give all learners the same configuration"
    )
