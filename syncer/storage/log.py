"""The run's numbered log on a `Storage`. It also decides which syncer leads. Records are opaque bytes.

Each entry is created only if its number is free. A syncer becomes the leader by creating a *takeover entry* after the
last entry. That number is the only one that the previous leader would write next, and takeover entries are never
truncated, so the previous leader can never commit again. No clock is involved.

An entry consists of a BLAKE3 checksum of the rest, the header's length, the header (JSON), and the records.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, NamedTuple

from blake3 import blake3

from ...common.errors import LogDamaged, Superseded
from ...common.run.stored import FORMAT, Versioned, decode_versioned, encode
from .stall import note_progress

if TYPE_CHECKING:
    from .backend import Storage

PREFIX = "log/"
_CHECKSUM_BYTES = 32
_LENGTH_BYTES = 4

Takeovers = tuple[tuple[int, int], ...]
"""For each leader so far: the number of its takeover entry, and a random number that identifies it."""


class Entry(NamedTuple):
    number: int
    term: int
    records: list[memoryview]
    takeovers: Takeovers


class EntryHeader(Versioned, frozen=True, kw_only=True):
    """Precedes an entry's records. Its format keeps an older syncer from taking over a log that it cannot replay."""

    number: int
    term: int
    takeovers: dict[int, int]
    record_bytes: tuple[int, ...] = ()


def entry_key(number: int) -> str:
    return f"{PREFIX}{number:012d}"


class Log:
    """One process's handle on the log. One thread appends; other threads may read, check and truncate meanwhile.

    Every method raises OSError if the storage fails, and can then be called again.

    Attributes:
        term: This leader's term; 0 before `take_over`.
        position: The number of the last entry that this leader has committed.
    """

    def __init__(self, storage: Storage) -> None:
        self.storage = storage
        self.term = self.position = 0
        self._takeovers: Takeovers = ()
        self._in_doubt = b""
        """Checksum of an entry whose write failed, and which may still arrive."""
        self._is_lost = False

    def last(self) -> int:
        """Return the number of the last entry in the storage, or 0 if there is none."""
        return max(self._numbers(), default=0)

    def is_complete(self, upto: int, after: int = 0) -> bool:
        """Whether the storage has every entry after number `after`, up to number `upto`."""
        return sum(after < number <= upto for number in self._numbers()) == max(0, upto - after)

    def entry(self, number: int) -> Entry:
        """Read one entry. Raises FileNotFoundError, LogDamaged, or SettingError for an unsupported format."""
        data = memoryview(self.storage.get(entry_key(number)))
        checksum, body = data[:_CHECKSUM_BYTES], data[_CHECKSUM_BYTES:]
        if blake3(body).digest() != checksum:
            raise self.damaged(number, "is torn or corrupt")
        start = _LENGTH_BYTES + int.from_bytes(body[:_LENGTH_BYTES], "little")
        try:
            header = decode_versioned(body[_LENGTH_BYTES:start], EntryHeader, f"{self.storage}/{entry_key(number)}")
        except ValueError as error:
            raise self.damaged(number, "has an invalid header") from error
        if header.number != number:
            raise self.damaged(number, f"is a copy of entry {header.number}")
        records = [body[a:b] for a, b in pairwise(accumulate(header.record_bytes, initial=start))]
        return Entry(number, header.term, records, tuple(header.takeovers.items()))

    def take_over(self, *, above: int = 0, after: int | None = None) -> int:
        """Become the leader, and return the new term.

        Args:
            above: The term will exceed this number, and every term in the log.
            after: Succeed only if this is still the last entry. Of several candidates that pass the same number, at
                most one wins.

        Raises:
            Superseded: Another syncer wrote first.
            LogDamaged: The last entry is damaged. Nothing was written.
        """
        after = self.last() if after is None else after
        try:
            previous = self.entry(after) if after else Entry(0, 0, [], ())
        except FileNotFoundError:
            raise self._superseded() from None
        if after:
            self._check_history(previous)
        takeovers = (*previous.takeovers, (after + 1, secrets.randbits(63)))
        entry = Entry(after + 1, max(previous.term, above) + 1, [], takeovers)
        self._create(entry, _encode(entry))
        if self.last() != entry.number:  # while this process was paused, the number may have been used and truncated
            raise self._superseded()
        self.term = entry.term
        self.position = entry.number
        self._takeovers = takeovers
        return self.term

    def append(self, records: Sequence[bytes | memoryview]) -> int:
        """Commit one entry, and return its number once it is durable.

        Raises:
            OSError: The entry may or may not be durable. Call again with the same records.
            Superseded: Another syncer has taken over. The records must not be published.
            LogDamaged: The entry was read back and is damaged.
        """
        if not self.term:
            raise ValueError("only the leader can append; call take_over() first")
        entry = Entry(self.position + 1, self.term, [memoryview(record) for record in records], self._takeovers)
        parts = _encode(entry)
        is_retry = bool(self._in_doubt)
        if is_retry and parts[0] != self._in_doubt:
            raise ValueError("a failed append must be retried with the same records")
        if is_retry or self._is_lost:
            self.check()
        self._in_doubt = bytes(parts[0])
        if not (is_retry and self._has_arrived(entry)):
            self._create(entry, parts)
        if is_retry:  # a successor may have replayed and truncated the first attempt in the meantime
            self.check()
        self.position = entry.number
        self._in_doubt = b""
        return entry.number

    def read(self, after: int) -> Iterator[Entry]:
        """Yield the entries after number `after` one by one, except takeover entries. Works without `take_over` too.

        Raises:
            LogDamaged: An entry is missing or damaged.
            Superseded: A successor has truncated the entries.
        """
        last = self.position or self.last()
        takeovers = self._takeovers or (self._required(last).takeovers if last > after else ())
        if self.term and after > last:
            self.check()
            raise self.damaged(after, "is missing")
        for number in range(after + 1, last + 1):
            entry = self._required(number)
            note_progress(sum(map(len, entry.records)))
            if entry.takeovers != tuple(takeover for takeover in takeovers if takeover[0] <= number):
                raise self.damaged(number, "was not written by this run's leader")
            if entry.takeovers[-1][0] != number:
                yield entry
            del entry  # only one entry is in memory at a time

    def check(self) -> None:
        """Raise Superseded if another syncer has taken over, or OSError if the storage no longer holds this log."""
        committed = self.position
        numbers = self._numbers()
        last = max(numbers, default=0)
        if last > self.position and self.entry(last).takeovers != self._takeovers:
            raise self._superseded()
        self._is_lost = last < committed or self._takeovers[-1][0] not in numbers
        if self._is_lost:
            raise OSError(f"{self.storage} no longer holds the run's log; restore it")

    def truncate(self, upto: int, keep: range = range(0)) -> None:
        """Delete the entries up to number `upto`, except `keep`, takeovers and the last one. Raises Superseded."""
        self.check()
        upto = min(upto, self.position - 1)
        kept = dict(self._takeovers)
        for number in self._numbers():
            if number <= upto and number not in kept and number not in keep:
                self.storage.delete(entry_key(number))

    def damaged(self, number: int, problem: str) -> LogDamaged:
        return LogDamaged(
            f"entry {entry_key(number)} in {self.storage} {problem}; the checkpoints and other entries are untouched. "
            "Restore the entry from a copy, or see `diloco docs recovery#a-damaged-log`"
        )

    def _check_history(self, last: Entry) -> None:
        """Raise LogDamaged if the last entry's list of takeovers shows that it comes from a different run."""
        if self._required(last.takeovers[-1][0]).takeovers != last.takeovers:
            raise self.damaged(last.number, "was not written by this run's leader")

    def _numbers(self) -> list[int]:
        names = (key.removeprefix(PREFIX) for key in self.storage.list(PREFIX))
        return sorted(int(name) for name in names if name.isdecimal())

    def _required(self, number: int) -> Entry:
        try:
            return self.entry(number)
        except FileNotFoundError:
            if self.term:
                self.check()
            raise self.damaged(number, "is missing") from None

    def _create(self, entry: Entry, parts: Sequence[bytes | memoryview]) -> None:
        try:
            self.storage.create(entry_key(entry.number), parts)
        except OSError:  # includes FileExistsError: a client library's own retry can collide with its first attempt
            if not self._has_arrived(entry):
                raise

    def _has_arrived(self, entry: Entry) -> bool:
        """Return whether `entry` is in the storage. Raises Superseded if another syncer has taken its number."""
        try:
            stored = self.entry(entry.number)
        except FileNotFoundError:
            return False
        if stored.takeovers != entry.takeovers:
            raise self._superseded()
        return True

    def _superseded(self) -> Superseded:
        return Superseded(
            f"another syncer has taken over the run in {self.storage}, so this one exits; "
            "start it again to have it wait as a spare"
        )


def _encode(entry: Entry) -> list[bytes | memoryview]:
    sizes = tuple(record.nbytes for record in entry.records)
    takeovers = dict(entry.takeovers)
    header = encode(
        EntryHeader(format=FORMAT, number=entry.number, term=entry.term, takeovers=takeovers, record_bytes=sizes)
    )
    parts: list[bytes | memoryview] = [len(header).to_bytes(_LENGTH_BYTES, "little"), header]
    parts += [record.cast("B") for record in entry.records if record.nbytes]
    checksum = blake3()
    for part in parts:
        checksum.update(part)
    return [checksum.digest(), *parts]
