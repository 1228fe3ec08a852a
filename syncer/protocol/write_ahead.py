"""The write-ahead log's contents: what an entry holds, when one is written, and how entries are replayed. No I/O.

An entry's first record is JSON, with the headers of its updates and the complete bookkeeping after them. The other
records are the updates' payloads, exactly as learners receive them. Recovery therefore applies the updates of every
entry since the checkpoint, and takes the bookkeeping of the last one.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import NamedTuple

from ...common.errors import LOST_STORAGE_ADVICE, Malformed, SettingError
from ...common.net.frames import split
from ...common.net.messages import Receipt, Update
from ...common.run import stored
from ..model.global_model import MergeResult
from ..rounds.rounds import Rounds
from ..rounds.types import ClosedRound
from .bookkeeping import Bookkeeping, EntryState, LoggedUpdate, MergedDelta
from .fragment_store import FragmentStore

MAX_ENTRIES = 1000
MAX_BYTES_PER_PARAMETER = 16
MIN_BYTES = 2**28
"""A checkpoint is forced once the log has grown by MAX_ENTRIES entries, or by MAX_BYTES_PER_PARAMETER bytes per model
parameter (but at least MIN_BYTES). This bounds disk use and recovery time, regardless of --checkpoint-every.
"""
REQUEST_SECONDS = 0.25
"""A requested log entry without a merge waits until this long after the previous write began, so that learners that
leave together share one entry.
"""
CHECKPOINT_BYTES_PER_SECOND = 2 * 10**6
MAX_CHECKPOINT_SECONDS = 3600.0
"""Periodic checkpoints are spaced so that they write at most CHECKPOINT_BYTES_PER_SECOND on average, but this pause is
capped at MAX_CHECKPOINT_SECONDS. The log makes every merge durable, so a later checkpoint loses nothing.
"""
MAX_ENTRY_BYTES = 2**28
"""Size limit of a log entry with several updates, since recovery reads a whole entry into memory."""
_COPIED = ("run", "term", "round_id", "fragment", "version", "base_version", "codec", "digest")
"""The fields that an Update and a LoggedUpdate have in common."""

Records = Sequence[bytes | memoryview]


def encode_entry(bookkeeping: Bookkeeping, updates: Sequence[tuple[Update, memoryview]]) -> Records:
    """Return an entry's records. Each update is given as its first chunk and its whole payload, which is not copied."""
    state = EntryState(bookkeeping=bookkeeping, updates=tuple(_logged(update) for update, _ in updates))
    return [stored.encode(state), *(payload for _, payload in updates)]


def decode_entry(records: Records) -> tuple[Bookkeeping, list[tuple[Update, memoryview]]]:
    """Parse a log entry into its bookkeeping and its updates, each as (first chunk, payload). Raises Malformed."""
    try:
        state = stored.decode(records[0], EntryState)
        pairs = zip(state.updates, (memoryview(payload) for payload in records[1:]), strict=True)
        return state.bookkeeping, [(_first_chunk(logged, payload), payload) for logged, payload in pairs]
    except (IndexError, ValueError) as error:
        raise Malformed("entry", repr(error)) from error


def _logged(update: Update) -> LoggedUpdate:
    contributors = tuple(
        MergedDelta(who=(name, incarnation), steps_to=steps, tokens_to=tokens)
        for name, incarnation, steps, tokens in update.contributors
    )
    return LoggedUpdate(step=update.t, contributors=contributors, **{name: getattr(update, name) for name in _COPIED})


def _first_chunk(logged: LoggedUpdate, payload: memoryview) -> Update:
    contributors = tuple((*each.who, each.steps_to, each.tokens_to) for each in logged.contributors)
    copied = {name: getattr(logged, name) for name in _COPIED}
    return Update(t=logged.step, contributors=contributors, **copied, **split(payload, [0])[0])


class PendingMerge(NamedTuple):
    """A computed merge that is not durable yet. Its round stays open, which bounds the number of these."""

    closed: ClosedRound
    result: MergeResult
    seconds: float
    computed_at: float
    update: Update
    """The first chunk of the Update message that will publish this merge."""


class CriticalState(NamedTuple):
    """The run state whose changes are written to the log without waiting for the next merge.

    A new global step or token count triggers no write: both change with every heartbeat, and learners repeat them.
    """

    t: int = 0
    state: str = "running"
    ended_early: str = ""
    initial_learners: int = 0
    members: tuple[tuple[int, str], ...] = ()
    sync_every: int = 0
    sync_choice: str = ""

    @classmethod
    def of(cls, rounds: Rounds) -> CriticalState:
        members = tuple(
            (m.incarnation, "live" if m.state == "stalled" else m.state) for m in rounds.members.by_name.values()
        )
        return cls(
            rounds.clock.t,
            rounds.ending.state,
            rounds.ending.ended_early,
            rounds.clock.pacing.initial_learners,
            members,
            rounds.clock.schedule.H,
            rounds.clock.sync_choice,
        )

    def is_outdated(self, rounds: Rounds) -> bool:
        return self.of(rounds)._replace(t=self.t) != self


class WriteAhead:
    """Batches merges into log entries. One entry is written at a time; merges that finish meanwhile share the next."""

    def __init__(self) -> None:
        self.position = 0
        """The number of the last log entry that has been applied to the model."""
        self.durable = CriticalState()
        self.waiting: list[PendingMerge] = []
        self.writing: list[PendingMerge] = []
        self._waiting_receipts: dict[str, Receipt] = {}
        self.receipts: list[Receipt] = []
        """The receipts to send to learners once the newest log entry is durable."""
        self.is_requested = False
        """Whether a log entry must be written even if no merge is waiting."""
        self.began_at = float("-inf")
        """When the write of the newest log entry began."""
        self._in_flight: CriticalState | None = None
        self._entries = self._bytes = 0
        """The number of log entries, and their payload bytes, since the last checkpoint."""
        self.total_bytes = 0
        """Size of all updates that the run has logged."""
        self._checkpoint_step = 0
        self._checkpoint_at = 0.0

    @property
    def is_writing(self) -> bool:
        return self._in_flight is not None

    @property
    def has_merges_since_checkpoint(self) -> bool:
        return self._bytes > 0

    def hold(self, receipt: Receipt) -> None:
        """Request a log entry, and delay `receipt` until it is durable. Only a learner's latest receipt is kept."""
        self._waiting_receipts[receipt.name] = receipt
        self.is_requested = True

    def is_due(self, rounds: Rounds, now: float) -> bool:
        # Heartbeats announce these only once they are durable, so they do not wait for the next merge.
        announced = (rounds.ending.state, rounds.clock.pacing.initial_learners, rounds.clock.sync_choice)
        has_changed = announced != (self.durable.state, self.durable.initial_learners, self.durable.sync_choice)
        is_request_due = self.is_requested and now - self.began_at >= REQUEST_SECONDS
        return not self.is_writing and (bool(self.waiting) or is_request_due or has_changed)

    def begin(self, rounds: Rounds, now: float) -> None:
        sizes = accumulate(len(merge.result.payload) for merge in self.waiting)
        count = max(1, sum(size <= MAX_ENTRY_BYTES for size in sizes))
        self.writing = self.waiting[:count]
        self.waiting = self.waiting[count:]
        self.is_requested = False
        self.receipts = list(self._waiting_receipts.values())
        self._waiting_receipts = {}
        self._in_flight = CriticalState.of(rounds)
        self.began_at = now

    def complete(self, number: int) -> list[PendingMerge]:
        """Record that the entry in flight is durable, and return its merges."""
        assert self._in_flight is not None  # noqa: S101 `begin` comes first
        merges, self.writing = self.writing, []
        self.durable, self._in_flight = self._in_flight, None
        self._advance(number, [merge.result.payload for merge in merges])
        return merges

    def needs_checkpoint(self, parameters: int, every_steps: int, now: float) -> bool:
        """Whether a checkpoint is due, because the log has grown too long or because of --checkpoint-every.

        The latter is rate-limited: to every 4 s for 1 M parameters (8 MB), and to every 8 minutes for 124 M.
        """
        is_long = self._entries >= MAX_ENTRIES or self._bytes >= max(MIN_BYTES, MAX_BYTES_PER_PARAMETER * parameters)
        is_step_due = self.due_step(self.durable.t, every_steps) > 0
        pause = min(8 * parameters / CHECKPOINT_BYTES_PER_SECOND, MAX_CHECKPOINT_SECONDS)
        return is_long or (is_step_due and now - self._checkpoint_at >= pause)

    def due_step(self, step: int, every_steps: int) -> int:
        """Return the last multiple of `every_steps` up to `step`, or 0 if it already has its checkpoint."""
        multiple = step - step % every_steps if every_steps else 0
        return multiple if multiple > self._checkpoint_step else 0

    def note_checkpoint(self, step: int, now: float) -> None:
        self._entries = self._bytes = 0
        self.start_clock(step, now)

    def start_clock(self, step: int, now: float) -> None:
        """Count --checkpoint-every from this global step and time."""
        self._checkpoint_step = step
        self._checkpoint_at = now

    def replay(
        self, store: FragmentStore, bookkeeping: Bookkeeping | None, entries: Iterable[tuple[int, Records]]
    ) -> Bookkeeping | None:
        """Apply the log entries after a checkpoint to its model, holding one entry in memory at a time.

        Args:
            store: Holds the checkpoint's model, and receives the updates.
            bookkeeping: The checkpoint's bookkeeping, or None for version 0.
            entries: Number and records of each entry after the checkpoint.

        Returns:
            The newest bookkeeping.

        Raises:
            SettingError: An entry does not continue the model.

        """
        if bookkeeping is not None:
            self.position = bookkeeping.log_position
            self.total_bytes = bookkeeping.log_bytes
            store.model.restore_digests(bookkeeping.digests)
            for each in bookkeeping.log_index:
                store.retransmissions.note_logged(each.fragment, each.version, each.entry)
        for number, records in entries:
            try:
                bookkeeping, updates = decode_entry(records)
                for update, payload in updates:
                    store.replay(update, payload, number)
                if list(bookkeeping.rounds.accounts.versions) != store.model.versions:
                    raise Malformed("version", "updates are missing")
            except Malformed as error:
                raise SettingError(
                    f"log entry {number} does not continue the stored model ({error}); restore the run's storage from "
                    f"a copy, or {LOST_STORAGE_ADVICE}"
                ) from error
            self._advance(number, records[1:])
        return bookkeeping

    def _advance(self, number: int, payloads: Records) -> None:
        self.position = number
        self._entries += 1
        self._bytes += (size := sum(map(len, payloads)))
        self.total_bytes += size
