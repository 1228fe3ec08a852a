"""The clock of --max-time. No I/O.

The global step keeps counting work. Heartbeats also announce the share of the time that is used, and a learner's
schedule follows whichever is further along. Training ends early enough for the last rounds to fit into the limit.

Example: the limit is 180 s, a step takes 4 s, and uploading the model takes 5 s. With a second to save the model,
training ends at 170 s. At 85 s, the schedules are at least half done.

The clock starts with the first step. After a restart of the syncer, it continues with the next step. If a learner has
outlived the previous syncer, it has trained in between, so that time counts too.
"""

from __future__ import annotations

from ...common.net.messages import TimeBudget
from ...common.schema import Record
from ..rounds.lead_times import covering
from ..rounds.membership import compute_weights
from ..rounds.rounds import Rounds

SAVE_SECONDS = 1.0
"""The part of --max-time that is reserved for saving and announcing the final model."""
MAX_RESERVED_SHARE = 0.25
"""The largest share of --max-time that is reserved for the last rounds, whose estimate relies on learners' reports."""


class SavedTime(Record, frozen=True, kw_only=True):
    max_seconds: float = 0.0
    used_seconds: float = 0.0
    reserved_seconds: float = 0.0
    origin: float | None = None
    """The Unix time at which the clock would have read 0; None if it was stopped."""


class TimeLimit:
    """Tracks a run's elapsed time against --max-time. It also counts without a limit, since a resume may add one.

    Args:
        max_seconds: The limit; 0 for none.
        unix_offset: Unix time minus the `real` clock of the methods. Only Unix time is comparable between syncers.
    """

    def __init__(self, max_seconds: float, unix_offset: float) -> None:
        self.max_seconds = max_seconds
        self._unix_offset = unix_offset
        self.used_seconds = 0.0
        self._reserved_seconds = SAVE_SECONDS
        self._counted_until: float | None = None
        """The `real` time up to which `used_seconds` is counted; None while the clock is stopped."""
        self._origin: float | None = None
        """The Unix time at which the previous syncer's clock would have read 0, had it never been stopped."""

    @property
    def _training_seconds(self) -> float:
        return self.max_seconds - min(self._reserved_seconds, MAX_RESERVED_SHARE * self.max_seconds)

    @property
    def is_up(self) -> bool:
        """Whether the training time is used up, so that the last rounds must begin."""
        return self.max_seconds > 0 and self.used_seconds >= self._training_seconds

    def start(self, real: float) -> None:
        """Start the clock, unless it is running."""
        if self._counted_until is None:
            self._counted_until = real

    def advance(self, real: float) -> None:
        if self._counted_until is not None:
            self.used_seconds += real - self._counted_until
            self._counted_until = real

    def stop(self) -> None:
        self._counted_until = self._origin = None

    def count_outage(self, real: float) -> None:
        """Count the time since the previous syncer's last record, because a learner has trained through it."""
        if self._origin is not None:
            self.advance(real)
            self.used_seconds = max(self.used_seconds, real + self._unix_offset - self._origin)
            self._counted_until = real
            self._origin = None

    def reserve_last_rounds(self, rounds: Rounds) -> None:
        """Update the time at which training ends, from the current speeds of the learners and their links."""
        if self.max_seconds and rounds.is_running and rounds.may_answer() >= rounds.settings.quorum:
            self._reserved_seconds = _last_rounds_seconds(rounds) + SAVE_SECONDS

    def budget(self) -> TimeBudget | None:
        """Return the time limit and the time used so far, for the syncer's heartbeats; None without a limit."""
        if not self.max_seconds:
            return None
        return TimeBudget(self.max_seconds, self._training_seconds, self.used_seconds, self._counted_until is not None)

    def to_record(self) -> SavedTime:
        origin = self._origin
        if self._counted_until is not None:
            origin = self._counted_until + self._unix_offset - self.used_seconds
        return SavedTime(
            max_seconds=self.max_seconds,
            used_seconds=self.used_seconds,
            reserved_seconds=self._reserved_seconds,
            origin=origin,
        )

    def restore(self, saved: SavedTime) -> None:
        """Restore everything except the limit, which --max-time may have changed."""
        self.used_seconds = saved.used_seconds
        self._origin = saved.origin
        self._reserved_seconds = saved.reserved_seconds


def _last_rounds_seconds(rounds: Rounds) -> float:
    """Estimate the time in which the learners finish their current steps and exchange every fragment once more."""
    members = rounds.members.awaited()
    merging = len(rounds.sizes) * rounds.open.latencies.sync.value_or_zero
    seconds = []
    for member in members:
        download = member.heartbeat.download_seconds if member.heartbeat else 0.0
        # The fragments are pipelined, so only the slowest of the three stages counts.
        exchange = max(member.link.transit_seconds(sum(rounds.sizes)), merging, download)
        seconds.append(member.credible_step_seconds + exchange)
    # As in `plan_last_round`, nobody waits for a learner that needs over a cycle longer than the others.
    needed = covering(seconds, compute_weights(members), rounds.settings.quorum)
    return min(max(seconds), needed + rounds.clock.cycle_seconds)
