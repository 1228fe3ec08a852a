"""Tells the user how a script is adapted once it shares its epochs with other learners, or what it is missing."""

from __future__ import annotations

from ...common.config import RunSettings
from ...common.log import get_logger
from ..state.row_queue import Assignment

log = get_logger("learner")

_SCALED = (
    "the learners share the epochs, so each takes fewer steps; to make up for that, the script's learning rate decays "
    "later and is raised gradually (1.23 times for two learners, 1.52 for four); start the run with --no-scale-lr to "
    "keep the script's rate"
)
_NOT_SCALED = (
    "the learners share the epochs, so each takes fewer steps, and at the script's learning rate the model may be "
    "worse than one machine's; {}, or start the run with --steps {} to keep the script's step count"
)
_NOT_SHARED = (
    "this learner chooses its rows independently of the others, so an epoch repeats some rows and misses others (a "
    "quarter with two learners); to visit every row, use session.sampler() or, with a Trainer, a dataset of known "
    "length with the default shuffling"
)


class SharingNotice:
    """Logs once, at the first step at which other learners take part.

    Attributes:
        uses_sampler: Whether the script has a sampler that draws the leased rows.
    """

    def __init__(self, learner: str, settings: RunSettings, *, is_first_rank: bool) -> None:
        self.uses_sampler = False
        self._learner, self._settings, self._is_due = learner, settings, is_first_rank

    def check(self, assignment: Assignment | None, *, scales_lr: bool) -> None:
        if assignment is None or not self._is_due:
            return
        if assignment.speedup <= 1:
            return  # this learner is still alone
        self._is_due = False
        if not self._settings.scale_lr:
            message = _NOT_SCALED.format("pass --scale-lr", assignment.job.steps)
            log.info("lr_not_scaled", learner=self._learner, message=message)
        elif scales_lr:
            log.info("lr_scaled", learner=self._learner, message=_SCALED)
        else:
            message = _NOT_SCALED.format("get the rate from session.learning_rate()", assignment.job.steps)
            log.warning("lr_not_scaled", learner=self._learner, message=message)
        if not self.uses_sampler:
            # A script that declares no dataset may have no rows to miss: it may draw random windows of a text.
            report = log.warning if assignment.job.rows else log.info
            report("rows_not_shared", learner=self._learner, message=_NOT_SHARED)
