"""Decides who reads which rows of a *corpus* (a map-style dataset, shards or a stream), and tracks the rest. No I/O.

Each row has a *position*: a number that keeps counting across shards and passes (common/data/corpus.py). A *reader* is
a learner if the dataset is map-style, and otherwise one loader worker of one rank. Its *lease* is the ranges of
positions that it reads next: typically a minute of its work, and less near the end, so that all finish together. A
position is *unread* until a step has trained on it, and *free* if it is unread and no reader holds it.

In a map-style dataset, a reader takes the lowest free positions. Example: the job's last 900 rows are all leased to a,
which reads 10 per second. Then b joins, which reads 20. Together they need 30 s, so b should hold 600 rows. Since none
are free, it takes them from the end of a's lease.

With sequential access (shards and streams), reaching a row means reading its shard from the start. A reader therefore
takes a whole shard that nobody else is in. If the pass has none left, readers share a shard in alternating pieces, and
skip each other's. Example: a and b read the shards 0 and 1 of three. Then b dies at row 70, so a goes on to shard 1
from that row, and to shard 2. It is at row 10 there when c joins. It keeps the rows that it may have read meanwhile,
say up to 20. Then c gets the next 30, a the 30 after those, and so on. Within a pass, a reader goes back in a shard
only for rows that no other will reach, because many streams take a new order when they are opened again.

Learners and the syncer repeat their whole state in each heartbeat. A lost message, or a restart from a log entry that
is a few seconds old, therefore needs no handling of its own.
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
"""How long a reader's report, and the new lease that answers it, may take together."""
PIECES = 6
"""In a shard with several readers, a lease is handed out in this many pieces, so that the readers alternate."""
LOOKAHEAD_FRACTION = 0.6
"""Shards are leased for at most this fraction of the time left, since a reader cannot go back to help a slower one."""
MAX_SKIP_RATIO = 100
"""A range that was left behind is given up if reaching it means skipping more than this many times its length."""
MAX_UNREAD_RANGES = 4 * MAX_READERS


class ReadRate(NamedTuple):
    """How fast one learner reads a corpus, and where its readers are."""

    rows_per_step: float
    """The rows of each of its readers in one step."""
    step_seconds: float
    is_active: bool
    """False if the learner makes no progress, so that others may take all of its rows."""
    cursors: Sequence[int | None] = (None,)
    """One entry per reader: its next position in its open shard, or None if it has none open."""
    drawn: Sequence[Range] = ()
    """The ranges that its readers have read for the current step, but not trained on yet."""
    age_seconds: float = 0.0
    """How long it has been reading since it reported `cursors` and `drawn`."""


@dataclass
class _Reader:
    """One reader's lease (`ranges`, in reading order), speed and place in the corpus."""

    rate: ReadRate = ReadRate(1.0, 1.0, is_active=False)
    ranges: list[Range] = field(default_factory=list)
    cursor: int | None = None
    opened: set[int] = field(default_factory=set)
    """The unfinished shards that this reader has been in."""
    target: int = 0
    """The number of rows that its lease should have, as of the latest refill."""

    @property
    def speed(self) -> float:
        return self.rate.rows_per_step / self.rate.step_seconds if self.rate.is_active else 0.0

    def rows_for(self, seconds: float) -> int:
        """Return the rows that it reads in this time, rounded up to one or more whole steps; 0 if it is inactive."""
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
        """The rows at the start of its lease that it may have read already, and that therefore stay with it."""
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
    """Divides one corpus among its readers. Each update calls mark_done(), set_rates() and refill(), in that order.

    Attributes:
        unread: The positions that no step has trained on, sorted. They include the leased ones.
        rows_left: How many unread rows the shared job still needs, if this is its map-style dataset; otherwise None.
        counts: What has been read of the corpus.
        learners: The readers of each learner.
    """

    def __init__(self, corpus: Corpus, first_position: int = 0) -> None:
        self.corpus = corpus
        self.unread: list[Range] = [(first_position, MAX_POSITION)]
        self.rows_left: int | None = None
        self.counts = ReadCounts()
        self.learners: dict[Who, list[_Reader]] = {}
        # _update_free() recomputes these: the free ranges, and the number of readers in each shard.
        self._free: list[Range] = []
        self._occupancy = Counter[int]()

    @property
    def readers(self) -> list[_Reader]:
        return [reader for readers in self.learners.values() for reader in readers]

    def unread_rows(self, *, before: int) -> int:
        return self._rows_in((start, min(stop, before)) for start, stop in self.unread if start < before)

    def leased_rows(self, who: Who) -> int:
        return sum(self._rows_in(reader.ranges) for reader in self.learners.get(who, ()))

    def set_rates(self, rates: Mapping[Who, ReadRate]) -> None:
        """Update the speeds and cursors of these learners, and free the leases of all others."""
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
        """Mark these ranges as trained. Return how many of their rows were unread; always 0 with sequential access."""
        done = joined(sorted(trained))
        if self.corpus.is_map_style:
            # Readers work through each range from its start. Ignoring other positions means that a false report cannot
            # split the ranges into ever more pieces.
            self._update_free()
            done = covered_starts([*self._free, *self._leased()], done)
        unread = without(self.unread, done)
        new = without(self.unread, unread)  # reports mostly repeat old ranges
        if not new:
            return 0
        # Only false reports reach these limits. They must neither exhaust the memory nor leave readers without data.
        has_open_end = bool(unread) and unread[-1][1] - unread[-1][0] > MAX_POSITION // 2
        self.unread = unread[-MAX_UNREAD_RANGES:] if has_open_end else [(0, MAX_POSITION)]
        self._revoke(new)
        if not self.corpus.is_map_style:
            return 0  # its readers count their rows, because a range does not tell where a shard has ended
        repeated = without(new, [(0, self.corpus.pass_end(0))])
        self.counts = ReadCounts.total(self.counts, ReadCounts(size_of(new), size_of(repeated)))
        return size_of(new)

    def refill(self, lease_seconds: float, run_seconds: float) -> bool:
        """Give more rows to the readers that are running low. Return whether one may be waiting for them.

        Args:
            lease_seconds: The time for which a full lease lasts.
            run_seconds: The time until the run ends. Ignored if `rows_left` is set.
        """
        speed = math.fsum(reader.speed for reader in self.readers)
        if not speed:
            return False
        if self.corpus.is_map_style:
            seconds_left = run_seconds if self.rows_left is None else self.rows_left / speed
            return self._refill_random_access(lease_seconds, seconds_left)
        pass_seconds = self.unread_rows(before=self.corpus.pass_end(self.unread[0][0])) / speed
        return self._refill_sequential(min(lease_seconds, LOOKAHEAD_FRACTION * min(pass_seconds, run_seconds)))

    def leases(self, *, is_first_corpus: bool) -> Iterator[tuple[Who, Lease]]:
        """Yield each learner's lease. `is_first_corpus` is False if the run has read a stream that is now unused."""
        self._update_free()
        is_last = self.rows_left is not None and not self._free
        is_unread = is_first_corpus and self.unread == [(0, MAX_POSITION)]
        # For a syncer outage, each reader gets its own reserve of shards, beyond all that have been started or leased.
        last_shard = max([self.corpus.shard_of(self.unread[-1][0] - 1), *self._occupancy])
        reserve = min(last_shard + 1, MAX_DATASET_SIZE)
        count = max(1, len(self.readers))
        for who, readers in self.learners.items():
            ranges = tuple(tuple(reader.ranges[:LEASED_RANGES]) for reader in readers)
            yield who, Lease(self.corpus, ranges, is_last=is_last, is_unread=is_unread, reserve=reserve, readers=count)
            reserve += len(readers)

    # --- random access -----------------------------------------------------------------------------------------------
    def _refill_random_access(self, lease_seconds: float, seconds_left: float) -> bool:
        """Top up the leases that are under half full, or all of them at the job's end. Return whether any has grown."""
        readers = self.readers
        if len(readers) == 1:  # it holds all rows, so that it takes exactly its script's steps through any outage
            lease_seconds = seconds_left
        self._revoke(self._beyond_job())
        for reader in readers:
            reader.target = reader.rows_for(min(lease_seconds, seconds_left))
            full = reader.rows_for(lease_seconds)
            if full and size_of(reader.ranges) > 2 * full:  # or others would have to skip ahead to later epochs
                reader.ranges = self._first_rows(reader, full)
        self._update_free()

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
        for reader in sorted(self.readers, key=lambda reader: reader.target - size_of(reader.ranges)):
            missing = wanted - size_of(self._free)
            held = size_of(reader.ranges)
            if missing <= 0 or held <= reader.target:
                return
            reader.ranges, released = split(reader.ranges, max(reader.target, held - missing))
            self._free = joined(sorted([*self._free, *released]))

    def _beyond_job(self) -> list[Range]:
        """Return the unread ranges after the first `rows_left` rows, which the job does not need."""
        return [] if self.rows_left is None else split(self.unread, self.rows_left)[1]

    # --- sequential access -------------------------------------------------------------------------------------------
    def _refill_sequential(self, seconds: float) -> bool:
        """Extend each lease to about `seconds` of reading. Return whether a reader without rows has got some."""
        readers = self.readers
        self._update_free()
        for reader in readers:
            # Adding the report's age makes all leases end at about the same time, so readers get pieces in turns.
            reader.target = reader.rows_for(max(seconds, reader.committed_seconds) + reader.rate.age_seconds)
        # If a reader holds too much of a shared shard, all pieces are dealt again, before the others have skipped them.
        sharing = [reader for reader in readers if any(self._occupancy[shard] > 1 for shard in self._shards_of(reader))]
        if any(PIECES * self._rows_in(reader.ranges) > (PIECES + 2) * reader.target for reader in sharing):
            for reader in sharing:
                reader.ranges = self._first_rows(reader, reader.committed_rows)
        self._update_free()
        self._drop_distant_ranges()

        # Readers without rows come first. If one finds no shard, all give up their uncommitted rows, so it can join in.
        waiting = [reader for reader in readers if reader.target and not reader.ranges]
        pass_end = self.corpus.pass_end(self.unread[0][0])
        unserved = [reader for reader in waiting if not self._extend(reader, self._preferred(reader, pass_end))]
        if unserved:
            for reader in readers:
                reader.ranges = self._first_rows(reader, reader.committed_rows)
            self._update_free()
        for reader in unserved:
            self._extend(reader, self._fallback(reader))
        # One range for each reader in turn, so that together they follow the order of the corpus.
        low = [reader for reader in readers if reader.ranges]
        while low := [reader for reader in low if self._is_low(reader)]:
            pass_ends = [(reader, self.corpus.pass_end(reader.ranges[0][0])) for reader in low]
            low = [reader for reader, end in pass_ends if self._extend(reader, self._preferred(reader, end))]
        return any(reader.ranges for reader in waiting)

    def _is_low(self, reader: _Reader) -> bool:
        has_room = len(reader.ranges) < LEASED_RANGES
        lacks_a_piece = PIECES * self._rows_in(reader.ranges) <= (PIECES - 1) * reader.target
        return has_room and lacks_a_piece and reader.target > 0

    def _preferred(self, reader: _Reader, before: int) -> Iterator[Range]:
        """Yield the free ranges that lie ahead of `reader`, in its own shards or in those that nobody is in."""
        own = self._shards_of(reader)
        for start, stop in self._free_ranges():
            shard = self.corpus.shard_of(start)
            is_available = shard in own or not self._occupancy[shard]
            if start < before and is_available and self._is_ahead(reader, start):
                yield start, stop

    def _fallback(self, reader: _Reader) -> Iterator[Range]:
        """Yield the free ranges that lie ahead of `reader`, or that no reader in their shard is going to reach."""
        for start, stop in self._free_ranges():
            if self._is_ahead(reader, start) or not self._will_be_reached(start):
                yield start, stop

    def _extend(self, reader: _Reader, candidates: Iterable[Range]) -> bool:
        """Lease the best candidate to `reader`, or one piece if its shard is shared. Return False if none exists."""
        corpus = self.corpus
        own = self._shards_of(reader)

        def others_at(position: int) -> int:
            shard = corpus.shard_of(position)
            return self._occupancy[shard] - (shard in own)

        def cost(free: Range) -> tuple[int, ...]:
            """Prefer, in order: an early pass, no shard to open, rows likely to exist, few readers, a low position."""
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
        # Shards stay in the order in which they were leased, and each is read forward.
        reader.ranges.sort(key=lambda leased: (shard_order.index(corpus.shard_of(leased[0])), leased))
        self._free = without(self._free, [(start, stop)])
        self._occupancy.update(self._shards_of(reader) - own)
        return True

    def _is_ahead(self, reader: _Reader, position: int) -> bool:
        """Whether `reader` can get to `position` without opening that shard a second time."""
        shard = self.corpus.shard_of(position)
        committed = self._first_rows(reader, reader.committed_rows)
        places = [stop for start, stop in committed if self.corpus.shard_of(start) == shard]
        if reader.cursor is not None and self.corpus.shard_of(reader.cursor) == shard:
            places.append(reader.cursor)
        return max(places) <= position if places else shard not in reader.opened

    def _will_be_reached(self, position: int) -> bool:
        """Whether an active reader is in the shard of `position`, and has not passed it."""
        shard = self.corpus.shard_of(position)
        inside = (reader for reader in self.readers if reader.rate.is_active and shard in self._shards_of(reader))
        return self._occupancy[shard] > 0 and any(self._is_ahead(reader, position) for reader in inside)

    def _drop_distant_ranges(self) -> None:
        """Mark small ranges left deep inside a shard as done, rather than skip a week's rows to read a minute's."""
        stride = self.corpus.stride
        small = [
            (start, stop) for start, stop in self._free_ranges() if (stop - start) * MAX_SKIP_RATIO < start % stride
        ]
        if distant := [(start, stop) for start, stop in small if not self._will_be_reached(start)]:
            self.mark_done(distant)
            self._update_free()

    def _free_ranges(self) -> Iterator[Range]:
        """Yield the free ranges, cut at the ends of shards. A range over many shards yields only its first two."""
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
        return [leased for reader in self.readers for leased in reader.ranges]

    def _update_free(self) -> None:
        """Recompute `_free` and `_occupancy`. Rows that a loader has drawn, or beyond the job's end, are not free."""
        rates = [readers[0].rate for readers in self.learners.values() if readers]  # a learner's readers share one
        drawn = [positions for rate in rates for positions in rate.drawn]
        drawn = without(drawn, [(MAX_POSITION // 2, MAX_POSITION)])  # a false report must not claim everything
        self._free = without(self.unread, [*self._leased(), *drawn, *self._beyond_job()])
        if not self.corpus.is_map_style:
            self._occupancy = Counter(shard for reader in self.readers for shard in self._shards_of(reader))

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
        """The length of a shard: as declared, or else the mean of those that have ended, or else the upper bound."""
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
        holders = self.learners if self.corpus.is_map_style else {}
        leases = tuple(SavedLease(who=who, ranges=tuple(reader.ranges)) for who, (reader,) in holders.items())
        return SavedAllocator(corpus=self.corpus, unread=tuple(self.unread), counts=self.counts, leases=leases)

    @classmethod
    def from_record(cls, saved: SavedAllocator) -> Allocator:
        allocator = cls(saved.corpus)
        allocator.unread = joined(saved.unread)
        allocator.counts = saved.counts
        allocator.learners = {lease.who: [_Reader(ranges=joined(lease.ranges))] for lease in saved.leases}
        return allocator
