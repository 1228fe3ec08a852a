"""The deltas that a leaving learner sends without a request. Each is held for its fragment's next merge."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from ...common.config import RunSettings
from .accounts import Accounts
from .types import Contribution

MAX_HELD = 16
MIN_HELD = 2
HELD_DECODED_BYTES = 4 * 10**9
"""Each fragment holds up to MAX_HELD deltas of leaving learners. With codecs other than int4, they are held as f32, so
the limit falls to the number of model copies that fit in HELD_DECODED_BYTES, but not below MIN_HELD. There is always
room for a quorum.
"""


class HeldLastDeltas:
    """Holds the last deltas of leaving learners until each fragment's next merge, at most one per name and fragment.

    They do not count toward the quorum while other answers can still come. They are not saved, so a stopping syncer
    merges them first.
    """

    def __init__(self, settings: RunSettings, parameters: Sequence[int], accounts: Accounts) -> None:
        self._accounts = accounts
        self._held: list[dict[str, Contribution]] = [{} for _ in parameters]
        fitting = MAX_HELD if settings.codec_up == "int4" else HELD_DECODED_BYTES // (4 * sum(parameters))
        self._limit = max(settings.quorum, MIN_HELD, min(MAX_HELD, fitting))

    def __iter__(self) -> Iterator[Contribution]:
        for held in self._held:
            yield from held.values()

    def __bool__(self) -> bool:
        return any(self._held)

    def of(self, fragment: int) -> list[Contribution]:
        """Return the deltas of leaving learners that are waiting for this fragment's next merge."""
        return list(self._held[fragment].values())

    def wants(self, delta: Contribution) -> bool:
        """Whether to accept a leaving learner's delta: there is room, and its fragment's next merge can use it."""
        held = self._held[delta.fragment]
        if delta.who[0] in held:
            return False  # a duplicate, or the delta of a later incarnation
        if len(held) >= self._limit:
            return False
        return self._is_mergeable(delta)

    def has_work_of(self, delta: Contribution) -> bool:
        """Whether the work in `delta` is already held or merged, so that refusing it loses nothing."""
        is_held = any(held.who == delta.who for held in self.of(delta.fragment))
        return is_held or self._accounts.is_merged(delta)

    def hold(self, delta: Contribution) -> None:
        self._held[delta.fragment][delta.who[0]] = delta

    def prune(self, fragment: int) -> None:
        """After a merge, keep only the deltas that arrived too late for it but can be part of the next one."""
        self._held[fragment] = {
            name: delta for name, delta in self._held[fragment].items() if self._is_mergeable(delta)
        }

    def discard(self, fragment: int) -> None:
        self._held[fragment].clear()

    def _is_mergeable(self, delta: Contribution) -> bool:
        if delta.fragment in self._accounts.final:
            return False  # the fragment has had its last round
        if self._accounts.is_merged(delta):
            return False  # no work may count twice
        # A leaver cannot adopt a merge that finishes during its upload, so its delta may lag by that one version.
        lag = self._accounts.versions[delta.fragment] - delta.base_version
        return 0 <= lag <= 1
