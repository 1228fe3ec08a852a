"""Warns if a script shares epochs with other learners but lacks the run's sampler or learning-rate schedule."""

from __future__ import annotations

from ...common.epochs import MOST_STEPS
from ...common.log import get_logger
from ..state.row_queue import RowQueue
from .model_warnings import ModelWarnings

log = get_logger("learner")

STALE_STEPS = 4
"""A script that has not called Session.learning_rate() for more steps than this gets a warning about its schedule."""
_NOT_SCALED = (
    "the learning rate does not follow the run. Each learner takes only part of the script's steps, so a schedule that "
    "counts its own steps or epochs is cut off before it has decayed, and the model can be worse than one machine's. "
    "Call session.learning_rate() for every step, or keep the script's step count with --steps {}"
)
_NOT_SHARED = (
    "this learner chooses its rows independently of the others, so an epoch repeats some rows and misses others (a "
    "quarter with two learners); to visit every row, use session.sampler() or session.shards()"
)
_MISCOUNTED = (
    "steps_per_epoch implies {:.4g} rows per step, but the loader draws a very different number, so the run's length "
    "and its passes are wrong; pass join() the number of optimizer steps in an epoch, which is len(loader) divided by "
    "the gradient accumulation steps"
)


class SharingCheck:
    """Warns, once each, if a script's learning rate, sampler or `steps_per_epoch` does not suit shared epochs.

    Attributes:
        uses_sampler: Whether the script has a sampler that draws the assigned rows.
        rate_set_at: The learner's step count when the script last called Session.learning_rate().
    """

    def __init__(self, learner: str, warnings: ModelWarnings, *, is_first_rank: bool) -> None:
        self.uses_sampler = False
        self.rate_set_at = 0
        self._learner = learner
        self._warnings = warnings
        self._checks_count = self._checks_script = is_first_rank

    def check(self, rows: RowQueue, steps: int) -> None:
        """Log any warnings that are due. Call it after each step, with this learner's step count."""
        assignment = rows.assignment
        if assignment is None:
            return
        if self._checks_count and rows.is_miscounted:
            self._checks_count = False
            self._warnings.warn("rows_miscounted", _MISCOUNTED.format(assignment.job.batch(rows.epochs_per_step)))
        is_alone = assignment.speedup <= 1
        if not self._checks_script or is_alone or steps <= STALE_STEPS:
            return
        self._checks_script = False
        keeps_most_steps = rows.divides_batch and assignment.share >= MOST_STEPS * rows.batch_share
        if steps - self.rate_set_at > STALE_STEPS and not (keeps_most_steps or assignment.job.keeps_steps):
            self._warnings.warn("lr_not_scaled", _NOT_SCALED.format(assignment.job.steps))
        if self.uses_sampler:
            return
        if assignment.job.rows:
            self._warnings.warn("rows_not_shared", _NOT_SHARED)
        else:  # a script that declares no dataset may have no rows to miss: it may draw random windows of a text
            log.info("rows_not_shared", learner=self._learner, message=_NOT_SHARED)
