"""Metrics that learners report with session.log(): their limits, and the newest values. Pure."""

from __future__ import annotations

from collections.abc import Mapping

from ...common.errors import Malformed
from ...common.net.messages import METRICS_SECONDS, Metrics
from ...common.run.evaluation import is_evaluation_loss
from ...common.run.metrics import LoggedValue, make_room, merge_logged

INTERVAL_SECONDS = METRICS_SECONDS / 2
BURST_SECONDS = 15.0
"""A learner may send one Metrics message per INTERVAL_SECONDS on average, and save up BURST_SECONDS of that allowance
for a burst. Further messages are rejected.
"""


class LoggedMetrics:
    """Stores the newest session.log() values of each learner, and limits each one's message rate and metric names."""

    def __init__(self) -> None:
        self._earlier: dict[str, LoggedValue] = {}
        """Logged metric values from before this syncer's start, and of learners that are no longer listed."""
        self._newest: dict[str, dict[str, LoggedValue]] = {}
        self._of_run: dict[str, LoggedValue] | None = None
        """Cache of the newest value of each metric across all learners; None after a change."""
        self._allowed_at: dict[str, float] = {}

    def of(self, learner: str) -> Mapping[str, LoggedValue]:
        """Return the newest value of each metric that this learner has logged."""
        return dict(self._newest.get(learner, {}))

    def evaluation_loss(self) -> LoggedValue | None:
        """Return the newest loss on held-out data that any learner has logged, or None if there is none."""
        sources = [*self._newest.values(), self._earlier]
        losses = [logged for values in sources for name, logged in values.items() if is_evaluation_loss(name)]
        return max(losses, key=lambda logged: logged.step, default=None)

    def accept(self, message: Metrics, last_step: int, now: float) -> dict[str, LoggedValue]:
        """Store a member's values, and return those that are new. Raises Malformed if it sends too often."""
        allowed_at = max(self._allowed_at.get(message.name, now - BURST_SECONDS), now - BURST_SECONDS)
        if allowed_at > now:
            raise Malformed("rate", f"more than {1 / INTERVAL_SECONDS:g} messages per second")
        self._allowed_at[message.name] = allowed_at + INTERVAL_SECONDS
        newest = self._newest.get(message.name, {})
        accepted = {}
        for name, step, value in message.values:
            logged = LoggedValue(min(step, last_step), value)
            if make_room(newest, name) and logged != newest.get(name):
                newest[name] = accepted[name] = logged
        if accepted:  # the latest sender wins ties, because the final evaluation may repeat the previous one's step
            self._newest = {message.name: newest} | self._newest
            self._of_run = None
        return accepted

    def of_run(self) -> dict[str, LoggedValue]:
        """Return the run's metrics, each with its value at the highest step."""
        if self._of_run is None:
            self._of_run = merge_logged(self._newest | {"": self._earlier})
        return dict(sorted(self._of_run.items()))

    def restore(self, values: Mapping[str, LoggedValue]) -> None:
        self._earlier = dict(values)
        self._of_run = None

    def forget(self, learner: str) -> None:
        self._earlier = merge_logged({learner: self._newest.pop(learner, {}), "": self._earlier})
        self._allowed_at.pop(learner, None)
