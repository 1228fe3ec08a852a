"""Estimates of a run's loss, speed and time left, shared by the overview in Redis and `diloco status`."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence

from ...common.run.metrics import LearnerMetrics, RunMetrics

TRAINING = ("running", "draining", "stopping", "finished")
"""States in which the run's step and tokens are known."""
RATE_SECONDS = 15.0
"""Window over which the step rate is averaged to estimate the time left."""
RECENT_SHARE = 0.95
"""When no learner is live, the displayed training loss averages only recent losses: those reported at a step of at
least this fraction of the newest loss's step."""


def training_loss(learners: Sequence[LearnerMetrics]) -> float | None:
    """Return the mean loss of the live learners, or else of the last ones to report; None if there is no loss."""
    live = [row for row in learners if row.is_connected]
    newest = max((row.loss_step or 0 for row in learners), default=0)
    recent = [row for row in learners if (row.loss_step or 0) >= RECENT_SHARE * newest]
    losses = [row.loss for row in live or recent if row.loss is not None]
    return sum(losses) / len(losses) if losses else None


def tokens_per_second(learner: LearnerMetrics, run: RunMetrics) -> float | None:
    """Return a learner's current speed, or its average speed once the run is over. None if it is not training."""
    if run.is_over:
        seconds = learner.inner_seconds
    elif learner.state == "live" and not learner.idle:
        seconds = (learner.step_seconds or 0) * (learner.local_steps or 0)
    else:
        return None
    return (learner.tokens_reported or 0) / seconds if seconds else None


def total_speed(run: RunMetrics, learners: Sequence[LearnerMetrics]) -> float | None:
    """Return the sum of the learners' tokens per second, or the run's average once it is over.

    The growth of the token count between two readings is no substitute: it jumps with each slow step and after an
    outage, and includes learners that have left since.
    """
    if run.state not in TRAINING:
        return None
    if run.is_over:
        return round((run.tokens_reported or 0) / run.seconds, 4) if run.seconds else None
    return sum(tokens_per_second(row, run) or 0 for row in learners) or None


class TimeLeft:
    """Estimates when a run will end, from successive readings of its metrics."""

    def __init__(self) -> None:
        self._seen: deque[tuple[float, int]] = deque()
        """The (monotonic time, global step) of recent readings, from which the time left is estimated."""

    def update(self, metrics: RunMetrics) -> float | None:
        """Record a reading, and return the seconds until the last step or the time limit; None if unknown."""
        seconds_left = self._seconds_to_last_step(metrics)
        if seconds_left is not None and metrics.max_time_seconds:
            seconds_left = min(seconds_left, max(0.0, metrics.max_time_seconds - (metrics.time_used_seconds or 0)))
        return seconds_left

    def _seconds_to_last_step(self, metrics: RunMetrics) -> float | None:
        """Return the time left at the pace of the last RATE_SECONDS, or from the step times at the first reading."""
        if metrics.state not in TRAINING:  # even a resumed run is at step 0, and the jump would distort the pace
            return None
        now = time.monotonic()
        t = metrics.step or 0
        if metrics.learners_live == 0:  # the wait for learners, as after a resume, says nothing about their pace
            self._seen.clear()
        self._seen.append((now, t))
        while len(self._seen) > 2 and now - self._seen[0][0] > RATE_SECONDS:
            self._seen.popleft()
        began, t_then = self._seen[0]
        seconds = now - began
        steps_left = (metrics.steps_total or 0) - t
        if t <= t_then:
            if metrics.typical_step_seconds and metrics.state == "running":
                seconds_left = steps_left / (metrics.steps_per_second or 1 / metrics.typical_step_seconds)
                return None if metrics.blocked else seconds_left
            t_then = 0
            seconds = metrics.seconds or 0.0
        if t <= t_then or not seconds:
            return None
        return steps_left * seconds / (t - t_then)
