"""A learner's sample of the rows that it has trained on, from which the run counts the distinct ones."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from ...common.net.messages import COUNTED_HASHES, MAX_HASH, LoaderKind


class RowTally:
    """Counts how often each of the smallest row hashes has occurred. All learners thus sample the same rows.

    The training thread writes it, and the network thread reads `counts` and `loader_kind`.
    """

    def __init__(self) -> None:
        self.loader_kind: LoaderKind = "own"
        self.counts: tuple[tuple[int, int], ...] = ()
        """Each sampled hash and its count, in ascending order."""
        self.limit = MAX_HASH
        """Larger hashes can no longer enter the sample."""
        self._latest: list[int] = []

    def add(self, hashes: Sequence[int]) -> None:
        """Count one row for each hash."""
        if not hashes:
            return
        counts = Counter(dict(self.counts))
        counts.update(hashes)
        self.counts = tuple(sorted(counts.items())[:COUNTED_HASHES])
        if len(self.counts) == COUNTED_HASHES:
            self.limit = self.counts[-1][0]
        self._latest = [each for each in hashes if each <= self.limit]

    def take_latest(self) -> list[int]:
        """Return the hashes that the last `add` has sampled, once. The ranks of a mesh pass them to rank 0."""
        latest = self._latest
        self._latest = []
        return latest
