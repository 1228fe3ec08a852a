"""Detects learners, and restarts of a learner, that train on the same batches in the same order. Pure."""

from __future__ import annotations

from collections import Counter, OrderedDict

from ...common.net.messages import LearnerHeartbeat, Who

WINDOW = 6
"""Consecutive batches that must be equal. Single batches of a small dataset also coincide in different shuffles."""
REMEMBERED_WINDOWS = 30_000
_REMEDY = (
    "so the work is duplicated; seed the shuffle with session.data_seed (or any seed that differs for each learner and "
    "restart), or give each learner its own part of the data"
)


class DuplicateWork:
    """Compares the fingerprints of each learner's first batches."""

    def __init__(self) -> None:
        self.warnings: OrderedDict[Who, str] = OrderedDict()
        self._first_seen: OrderedDict[int, Who] = OrderedDict()

    def check(self, heartbeat: LearnerHeartbeat) -> str:
        """Return a warning the first time that this learner repeats a different one, and otherwise ''."""
        if heartbeat.who in self.warnings:
            return ""
        windows = [hash(heartbeat.batches[i : i + WINDOW]) for i in range(len(heartbeat.batches) - WINDOW + 1)]
        owners = Counter(self._first_seen.setdefault(window, heartbeat.who) for window in windows)
        del owners[heartbeat.who]
        for (name, _), _count in owners.most_common(1):
            other = "before its restart" if name == heartbeat.name else name
            self.warnings[heartbeat.who] = f"{heartbeat.name} trains on the same batches as {other}, {_REMEDY}"
        for table in (self._first_seen, self.warnings):
            while len(table) > REMEMBERED_WINDOWS:
                table.popitem(last=False)
        return self.warnings.get(heartbeat.who, "")
