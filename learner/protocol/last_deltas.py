"""Upload order and retries for the last deltas of a learner that leaves mid-run. No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection

from ...common.log import get_logger
from ..state.mailbox import Capture, UnmergedWork
from .outbox import RESEND_SECONDS

log = get_logger("learner")


class LastDeltas:
    """Captures each fragment in turn, then repeats those that the syncer has not acknowledged.

    The model no longer changes, so a retry captures the fragment again and no delta has to stay in memory.
    """

    def __init__(self, work: UnmergedWork) -> None:
        self.work = work
        self.missing = {call.fragment: call for call in work.calls}
        """Unacknowledged fragments, most unmerged work first."""
        self.queue = deque(self.missing)
        """Fragments that remain in the current pass."""
        self._discarded: list[str] = []
        """The reason for each delta that will not be merged."""
        self._active_at, self._wait_seconds = 0.0, RESEND_SECONDS

    def next_capture(self, now: float) -> Capture | None:
        """Capture the next fragment, if one is due. Call it only when the previous delta has been sent."""
        if not self.queue and self.missing and now >= self._active_at + self._wait_seconds:
            self.queue.extend(self.missing)
            self._wait_seconds *= 2
        return self.work.capture(self.missing[self.queue.popleft()]) if self.queue else None

    def note_activity(self, now: float) -> None:
        """Postpone the next pass."""
        self._active_at = max(self._active_at, now)

    def acknowledge(self, fragment: int, now: float, why_discarded: str = "") -> None:
        """Handle the syncer's receipt."""
        self.note_activity(now)
        self._settle(fragment, why_discarded)

    def skip(self, fragments: Collection[int]) -> None:
        for fragment in fragments:
            self._settle(fragment, "a new syncer has a different version of the fragment")

    def _settle(self, fragment: int, why_discarded: str) -> None:
        if fragment in self.queue:
            self.queue.remove(fragment)
        if self.missing.pop(fragment, None) is None:
            return
        self._discarded += [why_discarded] if why_discarded else []
        if self.missing:
            return
        count, discarded = len(self.work.calls), self._discarded
        if discarded:
            message = f"the unmerged work on {len(discarded)} of {count} fragments is lost: {discarded[0]}"
            log.warning("last_deltas_discarded", fragments=len(discarded), message=message)
        else:
            log.info("last_deltas_delivered", fragments=count)

    def cancel(self) -> None:
        self.missing.clear()
        self.queue.clear()
