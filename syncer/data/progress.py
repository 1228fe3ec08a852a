"""Counts the work that the learners have done of their shared job, and plans the extra passes.

The plan changes as learners come and go, but the completed fraction does not. Example: 900 rows remain for a lone
learner. If three more of its speed join, and the job has no accumulation to divide, they are extended to 1,429.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction
from typing import NamedTuple

from ...common.config import MAX_DATASET_SIZE, Compensation
from ...common.data.job import round_up
from ...common.data.plan import SHORT_JOB_STEPS, JobState, SharedJob

EPOCH_FACTOR_TOLERANCE = 0.01
"""The extra passes are replanned only if the remaining work would change by more than this, since speeds fluctuate."""


class Pace(NamedTuple):
    """How fast one learner works on the job."""

    speed: float
    """Its work per second."""
    batch_share: float
    """The part of its script's batch in one of its steps."""
    is_timed: bool
    """Whether `speed` has been measured."""


@dataclass(kw_only=True)
class JobProgress:
    """Tracks a shared job. Amounts of work are in the unit of `SharedJob.total`. The fields are stored.

    Attributes:
        job: The size of the work.
        compensation: See `RunSettings.compensation`.
        done: The work that counts so far, including that of extra passes.
        remaining: The work that the learners still have to do if they stay as they are.
        passes: Passes over the data by all learners, including steps that did not count. The caller adds to it.
        epoch_factor: The factor by which the extra passes lengthen the remaining work.
        effective_learners: The number of equal learners that the active ones amount to.
        fraction_per_second: The part of the job that the learners complete in a second, at their current speeds.
    """

    job: SharedJob
    compensation: Compensation
    done: int | float  # rows must still be integers after a resume
    remaining: int | float
    passes: float = 0.0
    epoch_factor: float = 1.0
    effective_learners: float = 1.0

    def __post_init__(self) -> None:
        self.fraction_per_second = 0.0

    @classmethod
    def starting_at(cls, start: Fraction, job: SharedJob, compensation: Compensation) -> JobProgress:
        """Return the progress of a job of which a script's checkpoint has completed the part `start`."""
        done = math.floor(start * job.total) if job.table_size else float(start * job.total)
        passes = float(start) * job.epochs
        return cls(job=job, compensation=compensation, done=done, remaining=job.total - done, passes=passes)

    @property
    def trained_epochs(self) -> float:
        """How many of the script's epochs are done, not counting the extra passes over the data that the run adds."""
        return self._progress * self.job.epochs / self.job.total

    @property
    def planned_passes(self) -> float:
        """The passes over the data that the whole run takes if its learners stay as they are."""
        return (self.done + self.remaining) * self.job.epochs / self.job.total

    @property
    def _progress(self) -> float:
        """The completed part of `job.total`. With extra passes over the data, each row counts for less."""
        return max(0.0, self.job.total - self._whole_rows(self.remaining / self.epoch_factor))

    def _whole_rows(self, work: float) -> float:
        return round_up(work) if self.job.table_size else work

    def global_step(self, run_steps: int) -> int:
        """Return the global step, which reaches `run_steps` only with the last of the work."""
        steps = min(self.job.steps_in(self._progress), self.job.steps - 1) if self.remaining else self.job.steps
        return steps * run_steps // self.job.steps

    def state(self) -> JobState:
        keeps_schedule = self.compensation == "off" or self.job.keeps_steps
        return JobState(self._progress, 1.0 if keeps_schedule else self.effective_learners, self.epoch_factor)

    def credit(self, work: float) -> None:
        is_all = work > self.remaining - 1e-6  # sums of fractional steps have rounding errors
        work = self.remaining if is_all and work else work
        self.done += work
        self.remaining -= work

    def replan(self, paces: Sequence[Pace], *, unread_ratio: float, may_repeat: bool, owed_rows: int) -> None:
        """Plan the extra passes that the active learners need, and their learning rate.

        Args:
            paces: The learners that are working on the job.
            unread_ratio: If they read a stream: its unread rows, divided by the read ones. Otherwise infinite.
            may_repeat: Whether their scripts allow further passes over such a stream.
            owed_rows: If they read the job's table: the unread rows of the script's own epochs. Otherwise 0.
        """
        step_divisor = math.fsum(each.speed for each in paces) / max(each.speed / each.batch_share for each in paces)
        wanted = self.job.epoch_factor(step_divisor, self.compensation)
        work = self.remaining / self.epoch_factor
        prefers_repeats = self.job.steps <= SHORT_JOB_STEPS or (self.job.has_epochs and self.job.epochs > 1)
        adds_only_unread = math.isfinite(unread_ratio) and not (may_repeat and prefers_repeats)
        if work and adds_only_unread:
            wanted = min(wanted, max(1.0, unread_ratio * self.done / work))
        if work and not math.isclose(wanted, self.epoch_factor, rel_tol=EPOCH_FACTOR_TOLERANCE):
            planned = self._whole_rows(work * wanted)
            # The rows of an extra pass must not replace those that a dead learner has left in an earlier one.
            self.remaining = min(max(planned, min(owed_rows, self.remaining)), MAX_DATASET_SIZE)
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
