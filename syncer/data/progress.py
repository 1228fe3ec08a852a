"""Counts the work that the learners have done of their shared job, and plans the extra passes.

The plan changes as learners come and go, but the completed fraction does not. Example: 900 rows remain for a lone
learner. If three more of its speed join, and the job has no accumulation to divide, they are extended to 1,429.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from fractions import Fraction
from typing import Any, NamedTuple

from msgspec.structs import astuple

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


class JobProgress:
    """Tracks a shared job. Amounts of work are in the unit of `SharedJob.total`.

    Args:
        job: The size of the work.
        compensation: See `RunSettings.compensation`.
        start: The part of the job that a checkpoint has completed.

    Attributes:
        done: The work that counts so far, including that of extra passes.
        remaining: The work that the learners still have to do if they stay as they are.
        passes: Passes over the data by all learners, including steps that did not count. The caller adds to it.
        fraction_per_second: The part of the job that the learners complete in a second, at their current speeds.
    """

    def __init__(self, job: SharedJob, compensation: Compensation, start: Fraction = Fraction(0)) -> None:
        self.job = job
        self.done: float = math.floor(start * job.total) if job.table_size else float(start * job.total)
        self.remaining = job.total - self.done
        self.passes = float(start) * job.epochs
        self.fraction_per_second = 0.0
        self._compensation = compensation
        self._epoch_factor = 1.0
        self._learners = 1.0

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
        return max(0.0, self.job.total - self._whole_rows(self.remaining / self._epoch_factor))

    def _whole_rows(self, work: float) -> float:
        return round_up(work) if self.job.table_size else work

    def global_step(self, run_steps: int) -> int:
        """Return the global step, which reaches `run_steps` only with the last of the work."""
        steps = min(self.job.steps_in(self._progress), self.job.steps - 1) if self.remaining else self.job.steps
        return steps * run_steps // self.job.steps

    def state(self) -> JobState:
        keeps_schedule = self._compensation == "off" or self.job.keeps_steps
        return JobState(self._progress, 1.0 if keeps_schedule else self._learners, self._epoch_factor)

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
        wanted = self.job.epoch_factor(step_divisor, self._compensation)
        work = self.remaining / self._epoch_factor
        prefers_repeats = self.job.steps <= SHORT_JOB_STEPS or (self.job.has_epochs and self.job.epochs > 1)
        adds_only_unread = math.isfinite(unread_ratio) and not (may_repeat and prefers_repeats)
        if work and adds_only_unread:
            wanted = min(wanted, max(1.0, unread_ratio * self.done / work))
        if work and not math.isclose(wanted, self._epoch_factor, rel_tol=EPOCH_FACTOR_TOLERANCE):
            planned = self._whole_rows(work * wanted)
            # The rows of an extra pass must not replace those that a dead learner has left in an earlier one.
            self.remaining = min(max(planned, min(owed_rows, self.remaining)), MAX_DATASET_SIZE)
            self._epoch_factor = max(1.0, self.remaining / work)

        # Unequal learners count as 1 / sum(weight ** 2) equal ones, and as one if they divide the batch by weight.
        timed = [each for each in paces if each.is_timed] or paces
        total = math.fsum(each.speed for each in timed)
        batch_share = math.fsum(each.speed * each.batch_share for each in timed) / total
        self._learners = max(1.0, batch_share / math.fsum((each.speed / total) ** 2 for each in timed))
        self.fraction_per_second = total / self._epoch_factor / self.job.total

    def resize(self, factor: Fraction) -> None:
        """Lengthen or shorten the job, because the run was resumed with `factor` times as many global steps."""
        old = self.job
        self.job = old.replace(
            epochs=old.epochs * math.ceil(old.total * factor) / old.total,
            steps=math.ceil(old.steps * factor),
            start_fraction=min(1.0, old.start_fraction / factor),
            start_delay=min(1.0, old.start_delay / factor),
        )
        self.remaining = max(0, self.remaining + round((self.job.total - old.total) * self._epoch_factor))

    def to_json(self) -> dict[str, Any]:
        return {
            "job": astuple(self.job),
            "done": self.done,
            "remaining": self.remaining,
            "passes": self.passes,
            "epoch_factor": self._epoch_factor,
            "learners": self._learners,
        }

    @classmethod
    def from_json(cls, state: Mapping[str, Any], compensation: Compensation) -> JobProgress:
        progress = cls(SharedJob(*state["job"]), compensation)
        progress.done = state["done"]
        progress.remaining = state["remaining"]
        progress.passes = state["passes"]
        progress._epoch_factor = state["epoch_factor"]
        progress._learners = state["learners"]
        return progress
