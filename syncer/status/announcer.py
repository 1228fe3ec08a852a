"""Rate-limits warnings: decides when each one is logged and sent to its learner."""

from __future__ import annotations

from collections.abc import Sequence

from ...common.log import Repeats
from ...common.run.metrics import LearnerMetrics
from .advice import Advice

REPEAT_SECONDS = 60.0


class Announcer:
    """Announces advice when it appears. While it lasts, it is repeated after 1, 2, 4 and 8 minutes, and then every 10.

    Advice that comes and goes keeps its schedule, so it cannot flood the log either.
    """

    def __init__(self) -> None:
        self._schedules: dict[tuple[str, str], Repeats] = {}
        """The repeat schedule of each warning, by (kind, learner name)."""

    def due(self, advice: Sequence[Advice], learners: Sequence[LearnerMetrics], now: float) -> list[Advice]:
        """Return the part of the current `advice` that is due at `now`, in seconds."""
        listed = {"", *(learner.name for learner in learners)}
        self._schedules = {key: schedule for key, schedule in self._schedules.items() if key[1] in listed}
        # A learner counts as lost if its heartbeats are rejected, but it must still receive that warning.
        listening = {"", *(learner.name for learner in learners if learner.is_connected or learner.rejected_reason)}
        return [
            each
            for each in advice
            if each.kind != "tokens_lost"
            and each.learner in listening
            and self._schedules.setdefault((each.kind, each.learner), Repeats(REPEAT_SECONDS)).due(now)
        ]

    def end_block(self) -> bool:
        """Reset the schedule of the `blocked` warning after a merge. Return whether that warning had been announced."""
        return self._schedules.pop(("blocked", ""), None) is not None
