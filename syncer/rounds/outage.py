"""Recovery from an outage of the syncer, its storage or the broker.

Learners keep training through an outage, so their next deltas cover all of it, and a merge that misses one of them
overwrites that work. Two rules prevent this:

1. A restarted syncer opens no round until the learners that were live before are back.
2. Each fragment's first round after an outage has a longer grace window, and also waits for learners that are
   stalled or usually too slow. A learner whose uplink cannot carry the fragment is still not asked.

Example: the syncer is down for 40 s. Learner a reconnects at once, and b two seconds later. Without these rules, a's
deltas would be merged alone, and b would lose 40 s of work on those fragments.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

RECONNECT_SECONDS = 8.0
"""A restarted syncer stops waiting for its previous learners once none has reconnected for this long."""


class Outage:
    """Tracks the recovery from a syncer or broker outage: learners yet to reconnect, and fragments yet to get a round.

    Args:
        fragments: The number of fragments, P.
        patience_seconds: How long rounds wait for stalled and slow learners, from the first round after the outage.
    """

    def __init__(self, fragments: int, patience_seconds: float) -> None:
        self.returning: set[str] = set()
        """Learners that were live under the previous syncer and have not sent a heartbeat to this one yet."""
        self.patient_until = -math.inf
        """Until this time, the first rounds after an outage also wait for stalled and slow learners."""
        self._fragments = fragments
        self._patience_seconds = patience_seconds
        self._return_by = 0.0
        self._unrequested: set[int] = set()
        """Fragments that have not had a round since the outage."""

    def expect(self, names: Iterable[str], now: float) -> None:
        """Start waiting for the named learners to reconnect after a restart of the syncer."""
        self.returning = set(names)
        self._return_by = now + RECONNECT_SECONDS

    def reconnected(self, name: str, now: float) -> None:
        """Record a Hello. If it is from an expected learner, the others are likely to follow, so the wait restarts."""
        if name in self.returning:
            self._return_by = now + RECONNECT_SECONDS

    def give_up(self, now: float) -> list[str]:
        """Once the time to reconnect is up, stop waiting and return the learners that are missing; [] until then."""
        if now < self._return_by:
            return []
        missing = sorted(self.returning)
        self.returning = set()
        return missing

    def ended(self) -> None:
        """Record the end of an outage, so that each fragment's next round waits longer for its deltas."""
        self._unrequested = set(range(self._fragments))

    def take_first_round(self, fragment: int, now: float) -> bool:
        """Record that a round opens, and return whether it is the fragment's first since an outage."""
        if len(self._unrequested) == self._fragments:  # the very first round after the outage
            self.patient_until = now + self._patience_seconds
        is_first = fragment in self._unrequested
        self._unrequested.discard(fragment)
        return is_first
