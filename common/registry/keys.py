"""Redis key space of a run: the only place that defines key names. docs/reference/redis.md lists their fields."""

from __future__ import annotations

from ..config import check_name

PREFIX = "dd:"
"""Prefix of all keys of all runs."""


class RedisKeys:
    """Names of all keys of one run. Run and learner names are checked, so that no name can address another key."""

    def __init__(self, run: str) -> None:
        self._prefix = f"{PREFIX}{check_name('--run', run)}:"
        self.all = self._prefix + "*"
        """Glob pattern that matches all of the run's Redis keys."""
        self.run = self._prefix + "run"
        """HASH: an overview of the run, for people."""
        self.warnings = self._prefix + "warnings"
        """HASH: the message of each current warning."""
        self.metrics = self._prefix + "metrics"
        """HASH: all of the run's metrics, for programs."""
        self.status = self._prefix + "status"
        """HASH: the whole status as one document in the field `json`, for `diloco status` and the dashboard."""
        self.learners = self._prefix + "learners"
        """ZSET: learner -> last seen, in unix seconds by the syncer's clock."""
        self.fragments = self._prefix + "fragments"
        """ZSET: fragment -> last merge, in unix seconds by the syncer's clock; 0 = not since the syncer's start."""
        self.events = self._prefix + "events"
        """STREAM, capped: the run's events."""
        self.history = self._prefix + "history"
        """ZSET, capped: JSON records for charts -> their Unix time."""
        self.term = self._prefix + "term"
        """STRING: the term of the syncer that serves the run, a number that rises with each start or takeover."""

    def learner(self, name: str) -> str:
        """Return the key of the HASH with an overview of a learner, for people."""
        return f"{self._prefix}learner:{check_name('learner', name)}"

    def learner_metrics(self, name: str) -> str:
        """Return the key of the HASH with all of a learner's metrics, for programs."""
        return f"{self.metrics}:{check_name('learner', name)}"

    def is_replaced(self, key: str) -> bool:
        """Return whether each write replaces this hash, because leftover fields would mislead or break its order."""
        return key in (self.run, self.warnings) or key.startswith(f"{self._prefix}learner:")

    def fragment(self, fragment: int) -> str:
        """Return the key of the HASH with a fragment's status."""
        return f"{self._prefix}fragment:{int(fragment)}"
