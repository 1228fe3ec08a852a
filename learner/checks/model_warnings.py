"""Warnings that the final model may be worse than the user expects."""

from __future__ import annotations

from ...common.log import get_logger

log = get_logger("learner")


class ModelWarnings:
    """Logs each warning at once, and again when the run has finished, because hours of output may follow it."""

    def __init__(self, learner: str) -> None:
        self._learner = learner
        self._messages: list[str] = []

    def warn(self, event: str, message: str) -> None:
        self._messages.append(message)
        log.warning(event, learner=self._learner, message=message)

    def repeat(self) -> None:
        for message in self._messages:
            log.warning("finished_with_warning", learner=self._learner, message=message)
