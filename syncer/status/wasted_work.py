"""Detects work that is merged, but adds nothing: repeated batches, and deltas that are zero. No I/O."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection

from ...common.net.messages import LearnerHeartbeat, Who
from ..rounds.types import Contribution

REMEMBERED_LEARNERS = 1000


class DuplicateWork:
    """Detects learners that train on the same batches, by their first losses, if their rows are not visible."""

    def __init__(self) -> None:
        self.duplicate_of: OrderedDict[Who, str] = OrderedDict()
        """Maps a learner to the name of the one whose batches it repeats. After a restart, that can be its own name."""
        self._first_seen: OrderedDict[int, Who] = OrderedDict()

    def record(self, heartbeat: LearnerHeartbeat) -> str:
        """Return the name of the learner whose batches the sender repeats, when that is first seen; otherwise ''."""
        if not heartbeat.first_losses or heartbeat.who in self.duplicate_of:
            return ""
        first = self._first_seen.setdefault(heartbeat.first_losses, heartbeat.who)
        if first != heartbeat.who:
            self.duplicate_of[heartbeat.who] = first[0]
        for table in (self._first_seen, self.duplicate_of):
            while len(table) > REMEMBERED_LEARNERS:
                table.popitem(last=False)
        return self.duplicate_of.get(heartbeat.who, "")


class ZeroDeltas:
    """Finds learners whose deltas were zero for a whole cycle, that is, for every trained fragment in a row."""

    def __init__(self, trained_fragments: Collection[int] = ()) -> None:
        self._trained = set(trained_fragments)
        self._zero: dict[str, set[int]] = {}
        """Learner -> fragments with a zero delta since its last nonzero one."""

    def record(self, delta: Contribution) -> None:
        """Record a merged delta of a trained fragment."""
        if delta.norm:
            self.forget(delta.who[0])
        else:
            self._zero.setdefault(delta.who[0], set()).add(delta.fragment)

    def are_all_zero(self, name: str) -> bool:
        return self._zero.get(name) == self._trained

    def forget(self, name: str) -> None:
        self._zero.pop(name, None)
