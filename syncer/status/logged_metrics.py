"""Metrics that learners report with session.log(): their limits, and the newest values. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...common.errors import Malformed
from ...common.net.messages import MAX_METRIC_NAMES, METRICS_SECONDS, Metrics
from ...common.run.metrics import LoggedValue, read_logged

INTERVAL_SECONDS, BURST_SECONDS = METRICS_SECONDS / 2, 15.0
"""A learner may send one message per interval on average. After a stall, several arrive in a burst."""


class LoggedMetrics:
    """Memory is O(members * MAX_METRIC_NAMES)."""

    def __init__(self) -> None:
        self._names: set[str] = set()
        self._of_run: dict[str, LoggedValue] = {}
        self._newest: dict[str, dict[str, LoggedValue]] = {}
        self._allowed_at: dict[str, float] = {}

    def of(self, learner: str) -> Mapping[str, LoggedValue]:
        """The newest value of each metric of this learner."""
        return dict(self._newest.get(learner, {}))

    def accept(self, message: Metrics, last_step: int, now: float) -> dict[str, LoggedValue]:
        """Store a member's values, and return those that are new. Raises Malformed if it sends too often."""
        allowed_at = max(self._allowed_at.get(message.name, now - BURST_SECONDS), now - BURST_SECONDS)
        if allowed_at > now:
            raise Malformed("rate", f"more than {1 / INTERVAL_SECONDS:g} messages per second")
        self._allowed_at[message.name] = allowed_at + INTERVAL_SECONDS
        accepted = {}
        for name, step, value in message.values:
            if name in self._names or len(self._names) < MAX_METRIC_NAMES:
                self._names.add(name)
                accepted[name] = LoggedValue(min(step, last_step), value)
        newest = self._newest.setdefault(message.name, {})
        accepted = {name: logged for name, logged in accepted.items() if logged != newest.get(name)}
        newest.update(accepted)
        for name, logged in accepted.items():
            if logged.step >= self._of_run.get(name, logged).step:
                self._of_run[name] = logged
        return accepted

    def to_json(self) -> dict[str, Any]:
        """Return each metric's value at the highest step, from whichever learner has logged it."""
        return {name: logged._asdict() for name, logged in sorted(self._of_run.items())}

    def restore(self, rows: Mapping[str, Any]) -> None:
        self._of_run = read_logged(rows)
        self._names = set(self._of_run)

    def forget(self, learner: str) -> None:
        self._newest.pop(learner, None)
        self._allowed_at.pop(learner, None)
