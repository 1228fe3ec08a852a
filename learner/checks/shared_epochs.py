"""Tells the user how a script is adapted once it shares its epochs with other learners, or what it is missing."""

from __future__ import annotations

from ...common.config import RunSettings
from ...common.log import get_logger
from ..state.row_queue import Assignment

log = get_logger("learner")

_SCALED = (
    "the learners share the epochs, so each takes fewer steps; to make up for that, the learning rate stays at its "
    "peak for longer, and {} (--compensation off turns both off)"
)
_NOT_SCALED = (
    "the learners share the epochs, so each takes fewer steps, and the model can be worse than one machine's; {}. To "
    "keep the script's step count, start the run with --steps {}"
)
_USE_SCHEDULE = "a decaying schedule would make up for some of that (in your own loop, use session.learning_rate())"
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
        compensation = self._settings.compensation
        if scales_lr:
            detail = "is raised gradually" if compensation == "lr" else "more than two learners make extra passes"
            log.info("lr_scaled", learner=self._learner, message=_SCALED.format(detail))
        else:
            detail = "--compensation is off" if compensation == "off" else _USE_SCHEDULE
            log.warning(
                "lr_not_scaled", learner=self._learner, message=_NOT_SCALED.format(detail, assignment.job.steps)
            )
        if not self.uses_sampler:
            # A script that declares no dataset may have no rows to miss: it may draw random windows of a text.
            report = log.warning if assignment.job.rows else log.info
            report("rows_not_shared", learner=self._learner, message=_NOT_SHARED)
