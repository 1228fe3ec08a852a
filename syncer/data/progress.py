"""Counts the work that the learners have done of their shared job, and divides its batch among them. No I/O."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction
from statistics import geometric_mean
from typing import NamedTuple

from ...common.config import MAX_DATASET_SIZE
from ...common.data.job import round_up
from ...common.data.plan import JobState, SharedJob

REPLAN_TOLERANCE = 0.01
"""The remaining work is replanned only if it would change by more than this fraction, since speeds fluctuate."""
SIMILAR_SPEED = 1.1
SPEED_EXPONENT = 0.75
"""See `row_fractions`."""


class Pace(NamedTuple):
    """How fast one learner works on the job."""

    speed: float
    """Its work per second."""
    batch_share: float
    """The part of its script's batch in one of its steps."""
    is_timed: bool
    """Whether `speed` has been measured."""


def row_fractions(speeds: Sequence[float]) -> list[float]:
    """Return each learner's fraction of the rows in a batch, from its rows per second.

    If much of a step's time is fixed, as on a GPU, a learner with fewer rows per step also has fewer per second. Shares
    in proportion to the speeds would then feed back, until one learner has a single row. So speeds within SIMILAR_SPEED
    of the mean count as equal, and larger differences are damped by SPEED_EXPONENT. That costs no time, because
    learners never wait for each other: a fast one takes a few more steps than the script instead.

    >>> [[round(part, 2) for part in row_fractions(speeds)] for speeds in ([1, 1.2], [1, 3], [1, 10])]
    [[0.5, 0.5], [0.34, 0.66], [0.17, 0.83]]
    """
    mean = geometric_mean(speeds)
    weights = []
    for speed in speeds:
        ratio = speed / mean
        similar_part = min(max(ratio, 1 / SIMILAR_SPEED), SIMILAR_SPEED)
        weights.append((ratio / similar_part) ** SPEED_EXPONENT)
    total = math.fsum(weights)
    return [weight / total for weight in weights]


@dataclass(kw_only=True)
class JobTracker:
    """Tracks a shared job. Amounts of work are in the unit of `SharedJob.total`. The fields are stored.

    Attributes:
        job: The size of the work.
        done: The work that counts so far.
        remaining: The work that the learners still have to do if they stay as they are.
        passes: Passes over the data by all learners, including steps that did not count. The caller adds to it.
        epoch_factor: The rows that count as one of the job's. It is above 1 only if the job `keeps_steps`, and the
            learners' batches add up to more than the script's.
        effective_learners: The number of equal learners that the active ones amount to.
        fraction_per_second: The part of the job that the learners complete in a second, at their current speeds.
    """

    job: SharedJob
    done: int | float  # rows must still be integers after a resume
    remaining: int | float
    passes: float = 0.0
    epoch_factor: float = 1.0
    effective_learners: float = 1.0

    def __post_init__(self) -> None:
        self.fraction_per_second = 0.0

    @classmethod
    def starting_at(cls, start: Fraction, job: SharedJob) -> JobTracker:
        """Return the progress of a job of which a script's checkpoint has completed the part `start`."""
        done = math.floor(start * job.total) if job.epoch_positions else float(start * job.total)
        passes = float(start) * job.epochs
        return cls(job=job, done=done, remaining=job.total - done, passes=passes)

    @property
    def trained_epochs(self) -> float:
        """How many of the script's epochs are done."""
        return self._progress * self.job.epochs / self.job.total

    @property
    def planned_passes(self) -> float:
        """The passes over the data that the whole run takes if its learners stay as they are."""
        return (self.done + self.remaining) * self.job.epochs / self.job.total

    @property
    def _progress(self) -> float:
        """The completed part of `job.total`."""
        return max(0.0, self.job.total - self._whole_rows(self.remaining / self.epoch_factor))

    def _whole_rows(self, work: float) -> float:
        return round_up(work) if self.job.epoch_positions else work

    def global_step(self, run_steps: int) -> int:
        """Return the global step, which reaches `run_steps` only with the last of the work."""
        steps = min(self.job.steps_in(self._progress), self.job.steps - 1) if self.remaining else self.job.steps
        return steps * run_steps // self.job.steps

    def state(self) -> JobState:
        return JobState(self._progress, 1.0 if self.job.keeps_steps else self.effective_learners, self.epoch_factor)

    def credit(self, work: float) -> None:
        is_all = work > self.remaining - 1e-6  # sums of fractional steps have rounding errors
        work = self.remaining if is_all and work else work
        self.done += work
        self.remaining -= work

    def replan(self, paces: Sequence[Pace]) -> None:
        """Adapt the remaining work and the learning rate's delay to the learners that are working on the job."""
        step_divisor = math.fsum(each.speed for each in paces) / max(each.speed / each.batch_share for each in paces)
        # This also cancels the extra passes that a run of version 0.8.0 may have planned.
        wanted = max(1.0, step_divisor) if self.job.keeps_steps else 1.0
        work = self.remaining / self.epoch_factor
        if work and not math.isclose(wanted, self.epoch_factor, rel_tol=REPLAN_TOLERANCE):
            self.remaining = min(self._whole_rows(work * wanted), MAX_DATASET_SIZE)
            self.epoch_factor = max(1.0, self.remaining / work)

        # Unequal learners count as 1 / sum(weight ** 2) equal ones, and as one if they divide the batch by weight.
        timed = [each for each in paces if each.is_timed] or paces
        total = math.fsum(each.speed for each in timed)
        batch_share = math.fsum(each.speed * each.batch_share for each in timed) / total
        self.effective_learners = max(1.0, batch_share / math.fsum((each.speed / total) ** 2 for each in timed))
        self.fraction_per_second = total / self.epoch_factor / self.job.total

    def resize(self, factor: Fraction) -> None:
        """Lengthen or shorten the job, because the run was resumed with `factor` times as many global steps."""
        old = self.job
        self.job = old.replace(
            epochs=old.epochs * math.ceil(old.total * factor) / old.total,
            steps=math.ceil(old.steps * factor),
            start_fraction=min(1.0, old.start_fraction / factor),
            start_delay=min(1.0, old.start_delay / factor),
        )
        self.remaining = max(0, self.remaining + round((self.job.total - old.total) * self.epoch_factor))
