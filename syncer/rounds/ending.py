"""How the rounds come to an end: the run finishes, or the syncer stops so that another can continue.

    running -> draining (every fragment gets one last round) -> drained

A stop can interrupt any of these states. It opens no more rounds, but finishes the rounds that are open.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Literal

from ...common.config import RETURN_SECONDS
from ...common.net.messages import Who
from ...common.schema import Record
from .membership import Member, Membership

DRAIN_SECONDS = 30.0
DRAIN_ATTEMPTS = 4
"""A last round awaits its quorum for DRAIN_SECONDS or DRAIN_ATTEMPTS usual request timeouts, whichever is more."""

RoundState = Literal["running", "draining", "drained"]


class SavedEnding(Record, frozen=True, kw_only=True):
    ended_early: str = ""
    unmet_fragments: tuple[int, ...] = ()


@dataclass
class Ending:
    """Tracks the end of a run, in which every fragment gets one last round, and whether a stop was requested."""

    state: RoundState = "running"
    ended_early: str = ""
    """Why the run ends before its last step; '' if it does not."""
    ended_at: float = math.inf
    """When training ended and the last rounds began; infinity until then."""
    _waiting_since: float | None = None
    """When the timeout of the run's last rounds started. None restarts it at the next tick."""
    _is_crowded: bool = False
    """Whether some of the run's last rounds have yet to open, because a heartbeat cannot list more open rounds."""
    unmet: set[int] = field(default_factory=set)
    """The fragments that got no final merge at the end of the run, because too few learners sent deltas."""
    done: dict[int, set[Who]] = field(default_factory=dict)
    """For each fragment, the learners that had no work left to send when its last round ended. It is not saved."""
    is_stopping: bool = False
    is_overdue: bool = False
    """Whether a stop's deadline has passed, so that open rounds no longer wait for deltas."""

    def begin(self, now: float, early_because: str) -> None:
        """Start the run's last rounds. `early_because` says why it ends before its last step, or is ''."""
        self.state = "draining"
        self.ended_early = early_because
        self.ended_at = now
        self._waiting_since = now

    def note_opening(self, waiting: int, room: int, now: float) -> None:
        """Record that `waiting` last rounds have yet to open, and that up to `room` of them open now."""
        # Rounds that had to wait for room get as much time as the first ones.
        opens_late = self._is_crowded and min(waiting, room) > 0
        if self._waiting_since is None or opens_late:
            self._waiting_since = now
        self._is_crowded = waiting > room

    def restart_wait(self) -> None:
        """Restart the timeout of the run's last rounds at the next tick."""
        self._waiting_since = None

    def finish(self) -> None:
        self.state = "drained"

    def stop(self, *, is_overdue: bool) -> None:
        self.is_stopping = True
        self.is_overdue = is_overdue

    def cancel(self) -> None:
        """Undo `begin`, so that a run that had ended continues training."""
        self.state = "running"
        self.ended_early = ""
        self.ended_at = math.inf
        self.unmet = set()

    def missing(self, members: Membership, at: float) -> list[Member]:
        """Return the lost learners that had not been silent for RETURN_SECONDS yet at the time `at`."""
        lost = (member for member in members.by_name.values() if member.state == "lost")
        unexpected = (member for member in lost if not (member.is_restored or member.leaving))
        return [member for member in unexpected if member.heard_at > at - RETURN_SECONDS]

    def is_out_of_time(self, attempt_seconds: float, response_seconds: float, now: float) -> bool:
        """Whether a last round's wait for its quorum has timed out, given how long its deltas are expected to take."""
        if self._waiting_since is None:
            return False  # a slow log write has just restarted the wait
        patience = max(DRAIN_SECONDS, DRAIN_ATTEMPTS * attempt_seconds, 2 * response_seconds)
        return now - self._waiting_since >= patience

    def to_record(self) -> SavedEnding | None:
        if self.state == "running":
            return None
        return SavedEnding(ended_early=self.ended_early, unmet_fragments=tuple(sorted(self.unmet)))

    def restore(self, saved: SavedEnding, now: float) -> None:
        """Continue the last rounds of a previous syncer. Their wait begins once the learners are back."""
        self.state = "draining"
        self.ended_at = now
        self.ended_early = saved.ended_early
        self.unmet = set(saved.unmet_fragments)
