"""Chooses the weights that a script evaluates, so that each evaluation reflects the training since the last one.

The global weights are the run's result, so they are preferred. But during an outage, or if the sync interval is longer
than the interval between evaluations, they hardly change. Early stopping and schedulers would take that for a plateau.

Example: a script evaluates every 100 steps. With a sync interval of 24, the global weights lack about 12 of them, and
are evaluated. With one of 400, they lack about 200, so the script evaluates the learner's local weights instead.
"""

from __future__ import annotations

from contextlib import AbstractContextManager

from ..common.log import get_logger
from ..learner.session import Session

log = get_logger("learner")

MAX_UNMERGED = 0.5
"""The global weights are stale if they lack this fraction of the steps since the previous evaluation."""


class EvaluationWeights:
    """Temporarily swaps in the global weights, unless they are stale. All ranks decide alike."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._evaluated_at = 0
        """The learner's step count at the latest evaluation."""
        self._is_global = True
        self._has_used_local = False

    @property
    def is_global(self) -> bool:
        """Whether the weights of the current step's evaluation are the global ones, or no evaluation has begun."""
        return self._is_global or self._session.local_steps != self._evaluated_at

    def for_evaluation(self) -> AbstractContextManager[object]:
        """Return a context in which the model holds the weights to evaluate."""
        if new_steps := self._session.local_steps - self._evaluated_at:
            self._evaluated_at += new_steps
            self._is_global = self._prefers_global(new_steps)
            if not (self._is_global or self._has_used_local):
                self._has_used_local = True
                self._report_local()
        return self.for_checkpoint()

    def for_checkpoint(self) -> AbstractContextManager[object]:
        """Return a context with the weights that this step has evaluated, or else with the global ones.

        A best checkpoint must hold the weights that earned its score.
        """
        return self._session.adapter.swap_in_weights(is_global=self.is_global)

    def _prefers_global(self, new_steps: int) -> bool:
        adapter = self._session.adapter
        if adapter.shares_data:
            return adapter.unmerged_steps < MAX_UNMERGED * new_steps
        # On a private site's own data, local weights can score better than any global ones, so going back to those
        # would look like a plateau too. A site therefore switches only if nothing new is merged, and then for good.
        return adapter.unmerged_steps < new_steps and not self._has_used_local

    def _report_local(self) -> None:
        if self._session.adapter.shares_data:
            log.info("evaluating_local_weights", learner=self._session.name, message=_STALE)
        else:
            self._session.adapter.warnings.warn("evaluations_are_local", _STALE_AT_SITE)


_STALE = "an evaluation uses this learner's own weights whenever most of its new steps are not merged yet"
_STALE_AT_SITE = (
    "this site's results and best checkpoint may suit only its own data. It evaluates its local weights, except at the "
    "end, because too little was merged between two evaluations; evaluate less often, or use a smaller --sync-every"
)
