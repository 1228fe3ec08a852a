"""Warnings that the final model may be worse than the user expects."""

from __future__ import annotations

from collections.abc import Mapping

from ...common.log import get_logger
from ...common.model_warnings import LEARNER_WARNINGS, WARNING_CHARACTERS
from ...common.printable import printable
from ...common.redaction import redact
from ..state.logged_metrics import PendingMetrics

log = get_logger("learner")


class ModelWarnings:
    """Logs a learner's warnings, and sends those that bear on the final model to the run, for its summary.

    Attributes:
        rewordings: Replacement messages by event, for users whose script has no session to call, as with a Trainer.
    """

    def __init__(self, learner: str, pending: PendingMetrics) -> None:
        self.rewordings: Mapping[str, str] = {}
        self._learner = learner
        self._pending = pending
        self._messages: dict[str, str] = {}

    def warn(self, event: str, message: str, **fields: object) -> None:
        """Log a warning with any further `fields`. If `event` is in LEARNER_WARNINGS, also send its message."""
        message = self.rewordings.get(event, message)
        log.warning(event, learner=self._learner, **fields, message=message)
        if event in LEARNER_WARNINGS:
            self._messages[event] = message
            self._pending.put_warning(event, printable(redact(message))[:WARNING_CHARACTERS])

    def repeat(self) -> None:
        """Log the sent warnings again at the end, because the user of this machine may never see the summary."""
        for message in self._messages.values():
            log.warning("finished_with_warning", learner=self._learner, message=message)
