"""Leases the positions of a corpus to its readers, and remembers what is unread. See common/data/corpus.py for terms.

A lease holds about a minute of its reader's work, and less near the end, so that all readers finish together.

In a table, a reader takes the lowest free positions. Example: 900 rows remain, all leased to a. Then b joins, which is
twice as fast. Its part is 600 rows, and since none are free, it takes them from the end of a's lease.

Where seeking costs, a reader takes a whole shard that nobody else is in. If the pass has none left, readers share a
shard in alternating pieces, and skip each other's. Example: a and b read the shards 0 and 1 of three. Then b dies at
row 70, and a continues with shard 1 from that row, and with shard 2. When c joins, a is at row 10 of shard 2. It keeps
the rows up to 20, c gets the next 30, a the 30 after those, and so on. Such a reader only moves forward within a pass,
unless no other can reach a range, because many streams take a new order when they are opened again.

Both sides repeat their whole state in each heartbeat. A lost message, or a restart from a log entry that is a few
seconds old, therefore needs no handling of its own.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from ...common.config import HEARTBEAT_SECONDS, MAX_DATASET_SIZE
from ...common.data.corpus import LEASED_RANGES, MAX_POSITION, MAX_READERS, Corpus, Lease, ReadCounts
from ...common.data.ranges import Range, covered_starts, joined, size_of, split, without, without_sorted
from ...common.net.messages import Who
from ...common.schema import Record

REPORT_SECONDS = 2 * HEARTBEAT_SECONDS
"""A reader of shards keeps its rows for this long and one more step, since it may have read them after its report."""
PIECES = 6
"""A lease in a shard with other readers has this many pieces. Pieces that are still ahead of those can change hands."""
LOOKAHEAD_FRACTION = 0.6
"""Shards are leased for at most this part of the time left, because a reader cannot return to help a slower one."""
MAX_SKIP_RATIO = 100
"""A range that was left behind stays unread if reaching it would take over this many times as long as reading it."""
MAX_UNREAD_RANGES = 4 * MAX_READERS


class ReadRate(NamedTuple):
    """How fast one learner reads a corpus, and where its readers are."""

    rows_per_step: float
    """The rows of each of its readers in one step."""
    step_seconds: float
    is_active: bool
    """False if the learner makes no progress, so that others may take all of its rows."""
    cursors: Sequence[int | None] = (None,)
    drawn: Sequence[Range] = ()
    age_seconds: float = 0.0
    """The time for which it has been reading since it reported those."""


@dataclass
class _Reader:
    rate: ReadRate = ReadRate(1.0, 1.0, is_active=False)
    ranges: list[Range] = field(default_factory=list)
    cursor: int | None = None
    opened: set[int] = field(default_factory=set)
    """The unfinished shards that this reader has been in."""
    target: int = 0
    """The number of rows that it should hold."""

    @property
    def speed(self) -> float:
        return self.rate.rows_per_step / self.rate.step_seconds if self.rate.is_active else 0.0

    def rows_for(self, seconds: float) -> int:
        """Return the rows of the whole steps that the reader takes in this time, and at least of one step."""
        if not self.rate.is_active:
            return 0
        steps = max(1, math.ceil(min(seconds / self.rate.step_seconds, MAX_DATASET_SIZE) - 1e-6))
        return min(math.ceil(steps * self.rate.rows_per_step), MAX_DATASET_SIZE)

    @property
    def committed_seconds(self) -> float:
        """The time for which a reader of shards may go on after its report, before it learns of a changed lease."""
        return REPORT_SECONDS + self.rate.step_seconds

    @property
    def committed_rows(self) -> int:
        return self.rows_for(self.committed_seconds)


class SavedLease(Record, frozen=True, kw_only=True):
    who: Who
    ranges: tuple[Range, ...] = ()


class SavedAllocator(Record, frozen=True, kw_only=True):
    corpus: Corpus
    unread: tuple[Range, ...]
    counts: ReadCounts = ReadCounts()
    leases: tuple[SavedLease, ...] = ()


class Allocator:
    """Divides one corpus among its readers.

    Attributes:
        unread: The positions that no step has trained on, sorted. They include the leased ones.
        rows_left: If the corpus is the table of a shared job: how many of the unread rows the job still needs.
        counts: What has been read of the corpus.
    """

    def __init__(self, corpus: Corpus, first_position: int = 0) -> None:
        self.corpus = corpus
        self.unread: list[Range] = [(first_position, MAX_POSITION)]
        self.rows_left: int | None = None
        self.counts = ReadCounts()
        self.learners: dict[Who, list[_Reader]] = {}
        # These are valid during a refill: the ranges that nobody holds, and the number of readers in each shard.
        self._free: list[Range] = []
        self._crowds = Counter[int]()

    @property
    def readers(self) -> list[_Reader]:
        return [reader for readers in self.learners.values() for reader in readers]

    def unread_rows(self, *, before: int) -> int:
        return self._rows_in((start, min(stop, before)) for start, stop in self.unread if start < before)

    def leased_rows(self, who: Who) -> int:
        return sum(self._rows_in(reader.ranges) for reader in self.learners.get(who, ()))

    def set_rates(self, rates: Mapping[Who, ReadRate]) -> None:
        """Keep the readers of exactly these learners. The leases of all others become free."""
        known = self.learners
        self.learners = {}
        for who, rate in rates.items():
            readers = known.get(who, [])
            if len(readers) != len(rate.cursors):
                readers = [_Reader() for _ in rate.cursors]
            self.learners[who] = readers
            drawn = joined(sorted(rate.drawn))
            for reader, cursor in zip(readers, rate.cursors, strict=True):
                reader.rate = rate
                reader.cursor = cursor
                if drawn:
                    reader.ranges = without_sorted(reader.ranges, drawn)[:LEASED_RANGES]
                if cursor is not None and (shard := self.corpus.shard_of(cursor)) not in reader.opened:
                    reader.opened = {shard, *filter(self._is_unfinished, reader.opened)}

    def mark_done(self, trained: Iterable[Range]) -> int:
        """Remove the ranges that steps have trained on. For a table, return how many rows were new to the job."""
        done = joined(sorted(trained))
        if self.corpus.is_table:
            # Readers work through each range from its start. Ignoring other positions means that a false report cannot
            # split the ranges into ever more pieces.
            self._survey()
            done = covered_starts([*self._free, *self._leased()], done)
        unread = without(self.unread, done)
        new = without(self.unread, unread)  # reports mostly repeat old ranges
        if not new:
            return 0
        # Only false reports reach these limits. They must neither exhaust the memory nor leave readers without data.
        has_open_end = bool(unread) and unread[-1][1] - unread[-1][0] > MAX_POSITION // 2
        self.unread = unread[-MAX_UNREAD_RANGES:] if has_open_end else [(0, MAX_POSITION)]
        self._revoke(new)
        if not self.corpus.is_table:
            return 0  # its readers count their rows, because a range does not tell where a shard has ended
        repeated = without(new, [(0, self.corpus.pass_end(0))])
        self.counts = ReadCounts.total(self.counts, ReadCounts(size_of(new), size_of(repeated)))
        return size_of(new)

    def refill(self, lease_seconds: float, run_seconds: float) -> bool:
        """Give more rows to the readers that are running low. Returns whether that must be announced at once.

        Args:
            lease_seconds: The time for which a full lease lasts.
            run_seconds: The time until the run ends, if `rows_left` does not tell.
        """
        speed = math.fsum(reader.speed for reader in self.readers)
        if not speed:
            return False
        if self.corpus.is_table:
            seconds_left = run_seconds if self.rows_left is None else self.rows_left / speed
            return self._refill_table(lease_seconds, seconds_left)
        pass_seconds = self.unread_rows(before=self.corpus.pass_end(self.unread[0][0])) / speed
        return self._refill_shards(min(lease_seconds, LOOKAHEAD_FRACTION * min(pass_seconds, run_seconds)))

    def leases(self, *, is_first_corpus: bool) -> Iterator[tuple[Who, Lease]]:
        self._survey()
        is_last = self.rows_left is not None and not self._free
        is_unread = is_first_corpus and self.unread == [(0, MAX_POSITION)]
        last_shard = max([self.corpus.shard_of(self.unread[-1][0] - 1), *self._crowds])
        reserve = min(last_shard + 1, MAX_DATASET_SIZE)
        count = max(1, len(self.readers))
        for who, readers in self.learners.items():
            ranges = tuple(tuple(reader.ranges[:LEASED_RANGES]) for reader in readers)
            yield who, Lease(self.corpus, ranges, is_last=is_last, is_unread=is_unread, reserve=reserve, readers=count)
            reserve += len(readers)

    # --- where seeking is free ---------------------------------------------------------------------------------------
    def _refill_table(self, lease_seconds: float, seconds_left: float) -> bool:
        readers = self.readers
        if len(readers) == 1:  # so that it takes exactly its script's steps through an outage of any length
            lease_seconds = seconds_left
        self._revoke(self._beyond_job())
        for reader in readers:
            reader.target = reader.rows_for(min(lease_seconds, seconds_left))
            full = reader.rows_for(lease_seconds)
            if full and size_of(reader.ranges) > 2 * full:  # or others would have to skip ahead to later epochs
                reader.ranges = self._first_rows(reader, full)
        self._survey()

        is_last_lease = self.rows_left is not None and sum(reader.target for reader in readers) >= self.rows_left
        has_added = False
        for reader in readers:
            missing = reader.target - size_of(reader.ranges)
            is_low = 2 * missing > reader.target
            if is_low:
                self._reclaim(missing)
            if is_low or is_last_lease:
                added, self._free = split(self._free, missing)
                reader.ranges = joined([*reader.ranges, *added])
                has_added |= bool(added)
        return has_added

    def _reclaim(self, wanted: int) -> None:
        """Take rows back from the readers furthest above their targets, until `wanted` are free."""
        for reader in sorted(self.readers, key=lambda each: each.target - size_of(each.ranges)):
            missing = wanted - size_of(self._free)
            held = size_of(reader.ranges)
            if missing <= 0 or held <= reader.target:
                return
            reader.ranges, released = split(reader.ranges, max(reader.target, held - missing))
            self._free = joined(sorted([*self._free, *released]))

    def _beyond_job(self) -> list[Range]:
        return [] if self.rows_left is None else split(self.unread, self.rows_left)[1]

    # --- where seeking costs -----------------------------------------------------------------------------------------
    def _refill_shards(self, seconds: float) -> bool:
        readers = self.readers
        self._survey()
        for reader in readers:
            # With equal times ahead of them now, rather than at their reports, readers get their pieces in turns.
            reader.target = reader.rows_for(max(seconds, reader.committed_seconds) + reader.rate.age_seconds)
        # If a reader holds too much of a shared shard, all pieces are dealt again, before the others have skipped them.
        sharing = [each for each in readers if any(self._crowds[shard] > 1 for shard in self._shards_of(each))]
        if any(PIECES * self._rows_in(each.ranges) > (PIECES + 2) * each.target for each in sharing):
            for reader in sharing:
                reader.ranges = self._first_rows(reader, reader.committed_rows)
        self._survey()
        self._drop_distant_ranges()

        waiting = [reader for reader in readers if reader.target and not reader.ranges]
        pass_end = self.corpus.pass_end(self.unread[0][0])
        unserved = [reader for reader in waiting if not self._extend(reader, self._convenient(reader, pass_end))]
        if unserved:
            for reader in readers:
                reader.ranges = self._first_rows(reader, reader.committed_rows)
            self._survey()
        for reader in unserved:
            self._extend(reader, self._permitted(reader))
        # One range for each reader in turn, so that together they follow the order of the corpus.
        low = [reader for reader in readers if reader.ranges]
        while low := [reader for reader in low if self._is_low(reader)]:
            ends = [self.corpus.pass_end(reader.ranges[0][0]) for reader in low]
            low = [each for each, end in zip(low, ends, strict=True) if self._extend(each, self._convenient(each, end))]
        return any(reader.ranges for reader in waiting)

    def _is_low(self, reader: _Reader) -> bool:
        has_room = len(reader.ranges) < LEASED_RANGES
        return has_room and PIECES * self._rows_in(reader.ranges) <= (PIECES - 1) * reader.target and reader.target > 0

    def _convenient(self, reader: _Reader, before: int) -> Iterator[Range]:
        """Yield the free ranges that lie ahead of `reader`, in its own shards or in those that nobody is in."""
        own = self._shards_of(reader)
        for start, stop in self._free_ranges():
            shard = self.corpus.shard_of(start)
            is_available = shard in own or not self._crowds[shard]
            if start < before and is_available and self._is_ahead(reader, start):
                yield start, stop

    def _permitted(self, reader: _Reader) -> Iterator[Range]:
        """Yield the free ranges that lie ahead of `reader`, or that no reader in their shard is going to reach."""
        for start, stop in self._free_ranges():
            if self._is_ahead(reader, start) or not self._is_approached(start):
                yield start, stop

    def _extend(self, reader: _Reader, candidates: Iterable[Range]) -> bool:
        """Add the best of these free ranges to the lease of `reader`. Returns whether there was one."""
        corpus = self.corpus
        own = self._shards_of(reader)

        def others_at(position: int) -> int:
            shard = corpus.shard_of(position)
            return self._crowds[shard] - (shard in own)

        def cost(free: Range) -> tuple[int, ...]:
            start, _ = free
            must_open = corpus.shard_of(start) not in own or not self._is_ahead(reader, start)
            may_be_empty = others_at(start) > 0 and not self._rows_in([free])
            return corpus.pass_of(start), must_open, may_be_empty, others_at(start), start

        if (best := min(candidates, key=cost, default=None)) is None:
            return False
        start, stop = best
        if others_at(start):
            stop = min(stop, start + math.ceil(reader.target / PIECES))
        reader.ranges.append((start, stop))
        shard_order = [corpus.shard_of(first) for first, _ in reader.ranges]
        reader.ranges.sort(key=lambda each: (shard_order.index(corpus.shard_of(each[0])), each))
        self._free = without(self._free, [(start, stop)])
        self._crowds.update(self._shards_of(reader) - own)
        return True

    def _is_ahead(self, reader: _Reader, position: int) -> bool:
        """Whether `reader` can get to `position` without opening that shard a second time."""
        shard = self.corpus.shard_of(position)
        committed = self._first_rows(reader, reader.committed_rows)
        places = [stop for start, stop in committed if self.corpus.shard_of(start) == shard]
        if reader.cursor is not None and self.corpus.shard_of(reader.cursor) == shard:
            places.append(reader.cursor)
        return max(places) <= position if places else shard not in reader.opened

    def _is_approached(self, position: int) -> bool:
        """Whether an active reader is in the shard of `position`, and has not passed it."""
        shard = self.corpus.shard_of(position)
        inside = (each for each in self.readers if each.rate.is_active and shard in self._shards_of(each))
        return self._crowds[shard] > 0 and any(self._is_ahead(each, position) for each in inside)

    def _drop_distant_ranges(self) -> None:
        """Give up small ranges that a learner has left deep inside a shard, such as a minute after a week's reading."""
        small = [
            each for each in self._free_ranges() if size_of([each]) * MAX_SKIP_RATIO < each[0] % self.corpus.stride
        ]
        if distant := [(start, stop) for start, stop in small if not self._is_approached(start)]:
            self.mark_done(distant)
            self._survey()

    def _free_ranges(self) -> Iterator[Range]:
        """Yield the free ranges, cut at the ends of shards. Of consecutive shards, only the first two matter."""
        for start, stop in self._free:
            middle = self.corpus.shard_end(start)
            yield start, min(stop, middle)
            if middle < stop:
                yield middle, min(stop, self.corpus.shard_end(middle))

    def _shards_of(self, reader: _Reader) -> set[int]:
        """Return the shards that a reader has open, or holds rows of."""
        held = {self.corpus.shard_of(start) for start, _ in reader.ranges}
        return held if reader.cursor is None else held | {self.corpus.shard_of(reader.cursor)}

    def _is_unfinished(self, shard: int) -> bool:
        first = shard * self.corpus.stride
        return any(start < first + self.corpus.stride and first < stop for start, stop in self.unread)

    # --- bookkeeping -------------------------------------------------------------------------------------------------
    def _leased(self) -> list[Range]:
        return [each for reader in self.readers for each in reader.ranges]

    def _survey(self) -> None:
        drawn = [each for readers in self.learners.values() for reader in readers[:1] for each in reader.rate.drawn]
        drawn = without(drawn, [(MAX_POSITION // 2, MAX_POSITION)])  # a false report must not claim everything
        self._free = without(self.unread, [*self._leased(), *drawn, *self._beyond_job()])
        if not self.corpus.is_table:
            self._crowds = Counter(shard for reader in self.readers for shard in self._shards_of(reader))

    def _revoke(self, removed: Sequence[Range]) -> None:
        """Take these sorted ranges out of all leases."""
        for reader in self.readers if removed else ():
            reader.ranges = without_sorted(reader.ranges, removed)

    def _first_rows(self, reader: _Reader, rows: int) -> list[Range]:
        """Return the beginning of a lease, with about this many rows."""
        kept = []
        for start, stop in reader.ranges:
            if rows > 0:
                kept.append((start, min(stop, start + rows)))
            rows -= self._rows_in([(start, stop)])
        return kept

    @property
    def _shard_rows(self) -> int:
        """The length of a shard, or an estimate."""
        mean = math.ceil(self.counts.ended_rows / max(1, self.counts.ended_shards))
        return self.corpus.shard_rows or mean or self.corpus.stride

    def _rows_in(self, ranges: Iterable[Range]) -> int:
        """Return the rows in these ranges. Those up to the end of a shard of unknown length are an estimate."""
        if self.corpus.shard_rows:
            return size_of(ranges)
        rows = 0
        for start, stop in ranges:
            first_shard, first_row = divmod(start, self.corpus.stride)
            last_shard, last_row = divmod(stop, self.corpus.stride)
            if first_shard == last_shard:
                rows += last_row - first_row
            else:
                whole_shards = last_shard - first_shard - 1
                rows += max(0, self._shard_rows - first_row) + whole_shards * self._shard_rows + last_row
        return rows

    def to_record(self) -> SavedAllocator:
        # The leases of shards are not kept, because the readers' cursors tell the next syncer where they are.
        holders = self.learners if self.corpus.is_table else {}
        leases = tuple(SavedLease(who=who, ranges=tuple(reader.ranges)) for who, (reader,) in holders.items())
        return SavedAllocator(corpus=self.corpus, unread=tuple(self.unread), counts=self.counts, leases=leases)

    @classmethod
    def from_record(cls, saved: SavedAllocator) -> Allocator:
        allocator = cls(saved.corpus)
        allocator.unread = joined(saved.unread)
        allocator.counts = saved.counts
        allocator.learners = {lease.who: [_Reader(ranges=joined(lease.ranges))] for lease in saved.leases}
        return allocator
