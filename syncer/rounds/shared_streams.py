"""Assigns the shards of a corpus to its readers, and remembers what is unread. No I/O.

See common/data_shards.py for the terms. This module only decides who reads what. The run's length is counted elsewhere,
so the data is divided under --steps too.

A reader that runs low gets the lowest shard that nobody else is in. If the pass has none left, readers share a shard
in ranges of up to a minute, and skip each other's. The next pass begins only when there is nothing left to share.

Example: a and b read the shards 0 and 1 of three. Then b dies at row 70, and a continues with shard 1 from that row,
and with shard 2. When c joins, a is at row 10 of shard 2. It keeps the rows up to 40, and c gets the next 30.

Only the unread ranges are stored. After a restart, the readers' cursors show which shards they are in.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from ...common.config import HEARTBEAT_SECONDS
from ...common.data_shards import (
    MAX_POSITION,
    MAX_READERS,
    SHARD_SIZE,
    AssignedShards,
    ReadCounts,
    ShardReport,
    shard_end,
)
from ...common.epochs import ASSIGNED_RANGES, Range, joined, without
from ...common.net.messages import Who
from .membership import Member, Membership
from .shared_epochs import ASSIGNMENT_SECONDS

REPORT_SECONDS = 2 * HEARTBEAT_SECONDS
"""A reader keeps rows for this long and one more step, because it may have read that far since its last report."""
UNTIMED_ROWS_PER_SECOND = 4.0
"""The speed that is assumed until a learner has timed a step. One that is faster soon asks for more."""
MAX_SKIP_RATIO = 100
"""A range that was left behind stays unread if reaching it would take over this many times as long as reading it."""
MAX_INTRUSIONS = 32
"""At most this many readers are placed into others' shards for one heartbeat, because each takes a pass over all."""
MAX_UNREAD_RANGES = 4 * MAX_READERS
MAX_UNUSED_STREAMS = 64
"""Limits of the stored state. A random stream has a new identity after each restart of its learner."""


@dataclass
class _Reader:
    ranges: list[Range] = field(default_factory=list)
    cursor: int = 0
    rows_per_second: float = UNTIMED_ROWS_PER_SECOND
    step_seconds: float = 0.0

    @property
    def shards(self) -> set[int]:
        """The shards that this reader has open, or holds rows of."""
        held = {start // SHARD_SIZE for start, _ in self.ranges}
        return held | {self.cursor // SHARD_SIZE} if self.cursor else held

    def reaches(self, position: int) -> bool:
        """Whether the reader can go on from its assignment to `position` without opening a shard."""
        place = self.ranges[-1][1] if self.ranges else self.cursor
        is_inside_shard = place % SHARD_SIZE > 0
        return is_inside_shard and place <= position < shard_end(place)

    def rows_for(self, seconds: float) -> int:
        return math.ceil(self.rows_per_second * (max(seconds, REPORT_SECONDS) + self.step_seconds))


@dataclass
class Stream:
    """One corpus and its current readers. `unread` is sorted, and includes the ranges that readers hold."""

    shards: int
    unread: list[Range] = field(default_factory=lambda: [(0, MAX_POSITION)])
    counts: ReadCounts = field(default_factory=ReadCounts)
    learners: dict[Who, list[_Reader]] = field(default_factory=dict)
    _free: list[Range] = field(default_factory=list)
    _crowds: Counter[int] = field(default_factory=Counter)
    """During a refill: the unassigned ranges, and the number of readers in each shard."""

    @property
    def readers(self) -> list[_Reader]:
        return [reader for readers in self.learners.values() for reader in readers]

    @property
    def unread_ratio(self) -> float:
        """The first pass's estimated unread rows, divided by its read ones."""
        if not self.counts.ended_rows:  # the open shards may end at any moment, and the others may be no longer
            opened = max(len(self.readers), self.unread[-1][0] // SHARD_SIZE + 1)
            return max(0, self.shards - opened) / opened
        unread = self._unread_rows(self._pass_end(0))
        read = self.shards * self._shard_rows - unread
        return unread / read if read > 0 else 0.0

    def mark_read(self, read: Sequence[Range]) -> None:
        unread = without(self.unread, read)
        newly_read = without(self.unread, unread)  # reports mostly repeat old ranges
        # Only false reports reach these limits. They must neither exhaust the memory nor leave readers without data.
        has_open_end = bool(unread) and unread[-1][1] - unread[-1][0] > MAX_POSITION // 2
        self.unread = unread[-MAX_UNREAD_RANGES:] if has_open_end else [(0, MAX_POSITION)]
        for reader in self.readers:
            reader.ranges = without(reader.ranges, newly_read)[:ASSIGNED_RANGES]

    def refill(self, run_seconds: float) -> bool:
        """Give more rows to the readers that are running low. Returns whether one was out of rows, and got some."""
        readers = self.readers
        if not readers:
            return False
        self._survey()
        self._drop_distant_ranges()
        pass_end = self._pass_end(self.unread[0][0])
        pass_seconds = self._unread_rows(pass_end) / math.fsum(reader.rows_per_second for reader in readers)
        seconds = min(ASSIGNMENT_SECONDS, pass_seconds, run_seconds)

        waiting = [reader for reader in readers if not reader.ranges]
        unserved = [reader for reader in waiting if not self._assign(reader, seconds, before=pass_end)]
        for reader in unserved[:MAX_INTRUSIONS]:
            self._trim(seconds)
            self._assign(reader, seconds, before=MAX_POSITION, may_intrude=True)
        # One range for each reader in turn, so that together they follow the order of the corpus.
        low = [reader for reader in readers if reader.ranges]
        while low := [reader for reader in low if self._is_low(reader, seconds)]:
            low = [each for each in low if self._assign(each, seconds, before=self._pass_end(each.ranges[0][0]))]
        return any(reader.ranges for reader in waiting)

    def assignments(self, *, is_first_corpus: bool) -> Iterator[AssignedShards]:
        readers = self.readers
        taken = [shard for reader in readers for shard in reader.shards]
        reserve = 1 + max([(self.unread[-1][0] - 1) // SHARD_SIZE, *taken])
        is_unread = is_first_corpus and self.unread == [(0, MAX_POSITION)]
        for who, own in self.learners.items():
            ranges = tuple(tuple(reader.ranges) for reader in own)
            yield AssignedShards(*who, self.shards, is_unread, ranges, reserve, max(1, len(readers)))
            reserve += len(own)

    def _is_low(self, reader: _Reader, seconds: float) -> bool:
        has_room = len(reader.ranges) < ASSIGNED_RANGES
        return has_room and 2 * sum(map(self._rows_in, reader.ranges)) < reader.rows_for(seconds)

    def _assign(self, reader: _Reader, seconds: float, *, before: int, may_intrude: bool = False) -> bool:
        """Give `reader` the best free range that starts `before` a position. Returns whether there was one.

        Unless it `may_intrude`, a reader does not open a shard that others are in.
        """
        own = reader.shards

        def others_at(position: int) -> int:
            shard = position // SHARD_SIZE
            return self._crowds[shard] - (shard in own)

        def cost(free: Range) -> tuple[int, ...]:
            start, _ = free
            crowd = others_at(start)
            may_be_empty = crowd > 0 and not self._rows_in(free)
            return self._pass_end(start), not reader.reaches(start), may_be_empty, crowd, start

        candidates = [
            (start, stop)
            for start, stop in self._free_ranges()
            if start < before and (may_intrude or reader.reaches(start) or not others_at(start))
        ]
        if not candidates:
            return False
        start, stop = min(candidates, key=cost)
        if others_at(start):
            stop = min(stop, start + reader.rows_for(seconds))
        reader.ranges.append((start, stop))
        self._free = without(self._free, [(start, stop)])
        self._crowds.update(reader.shards - own)
        return True

    def _trim(self, seconds: float) -> None:
        """Take back what the readers hold beyond their next `seconds`."""
        for reader in self.readers:
            rows = reader.rows_for(seconds)
            kept = []
            for start, stop in reader.ranges:
                if rows > 0:
                    kept.append((start, min(stop, start + rows)))
                rows -= self._rows_in((start, stop))
            reader.ranges = kept
        self._survey()

    def _survey(self) -> None:
        readers = self.readers
        self._free = without(self.unread, [each for reader in readers for each in reader.ranges])
        self._crowds = Counter(shard for reader in readers for shard in reader.shards)

    def _free_ranges(self) -> Iterator[Range]:
        """Yield the unassigned ranges, cut at the ends of shards. Of consecutive shards, only the first two matter."""
        for start, stop in self._free:
            middle = shard_end(start)
            yield start, min(stop, middle)
            if middle < stop:
                yield middle, min(stop, shard_end(middle))

    def _drop_distant_ranges(self) -> None:
        """Give up small ranges that a learner has left deep inside a shard, such as a minute after a week's reading."""
        readers = self.readers
        distant = [
            (start, stop)
            for start, stop in self._free_ranges()
            if (stop - start) * MAX_SKIP_RATIO < start % SHARD_SIZE and not any(each.reaches(start) for each in readers)
        ]
        if distant:
            self.mark_read(distant)
            self._survey()

    @property
    def _shard_rows(self) -> int:
        """The estimated length of a shard."""
        counts = self.counts
        return math.ceil(counts.ended_rows / max(1, counts.ended_shards)) or SHARD_SIZE

    def _rows_in(self, positions: Range) -> int:
        """Estimate the rows in a range. Those up to the end of a shard are unknown."""
        first_shard, first_row = divmod(positions[0], SHARD_SIZE)
        last_shard, last_row = divmod(positions[1], SHARD_SIZE)
        if first_shard == last_shard:
            return last_row - first_row
        whole_shards = last_shard - first_shard - 1
        return max(0, self._shard_rows - first_row) + whole_shards * self._shard_rows + last_row

    def _unread_rows(self, before: int) -> int:
        return sum(self._rows_in((start, min(stop, before))) for start, stop in self.unread if start < before)

    def _pass_end(self, position: int) -> int:
        size = self.shards * SHARD_SIZE
        return (position // size + 1) * size


class SharedStreams:
    """The corpora that the run's learners read. Learners with different data each have their own.

    Attributes:
        refills: Increases when a reader that was out of rows gets some, which must be announced at once.
    """

    def __init__(self) -> None:
        self.refills = 0
        self._streams: dict[int, Stream] = {}
        self._counted: dict[Who, ReadCounts] = {}

    @property
    def in_use(self) -> list[Stream]:
        return [stream for stream in self._streams.values() if stream.learners]

    @property
    def has_former_corpus(self) -> bool:
        """Whether the run has read from a corpus that no learner reads now."""
        return any(stream.counts.rows and not stream.learners for stream in self._streams.values())

    @property
    def counts(self) -> ReadCounts:
        return ReadCounts.total(*(stream.counts for stream in self._streams.values()))

    def assignments(self) -> tuple[AssignedShards, ...]:
        is_first = not self.has_former_corpus
        return tuple(each for stream in self.in_use for each in stream.assignments(is_first_corpus=is_first))

    def record(self, who: Who, report: ShardReport) -> None:
        """Mark the ranges in a learner's heartbeat as read."""
        stream = self._streams.setdefault(report.stream, Stream(report.shards))
        before = self._counted.get(who, ReadCounts())
        added = ReadCounts(*(max(0, new - old) for new, old in zip(report.counts, before, strict=True)))
        self._counted[who] = ReadCounts.total(before, added)
        stream.counts = ReadCounts.total(stream.counts, added)
        stream.mark_read(report.read)

    def update(self, members: Membership, run_seconds: float) -> None:
        """Release the rows of the learners that have stopped, and refill the others for at most `run_seconds`."""
        if not self._streams:
            return
        self._counted = {who: counts for who, counts in self._counted.items() if members.get(who)}
        self._track(members)
        for stream in self.in_use:
            self.refills += stream.refill(run_seconds)
        unused = [key for key, stream in self._streams.items() if not stream.learners]
        unused.sort(key=lambda key: self._streams[key].counts.rows, reverse=True)
        for key in unused[MAX_UNUSED_STREAMS:]:
            del self._streams[key]

    def _track(self, members: Membership) -> None:
        """Keep one reader for each rank of the learners that train, with its latest cursor and speed."""
        known = {(key, who): own for key, stream in self._streams.items() for who, own in stream.learners.items()}
        for stream in self._streams.values():
            stream.learners = {}
        room = MAX_READERS
        for member in members.by_name.values():
            report = member.heartbeat.shards if member.heartbeat else None
            has_stopped = not member.is_present or member.leaving or member.is_out_of_data
            if report is None or has_stopped or report.stream not in self._streams:
                continue
            cursors = report.cursors if len(report.cursors) <= room else ()  # without readers, it raises an error
            room -= len(cursors)
            readers = known.get((report.stream, member.who), [])
            if len(readers) != len(cursors):
                readers = [_Reader() for _ in cursors]
            for reader, cursor in zip(readers, cursors, strict=True):
                reader.cursor = cursor
                reader.step_seconds = member.step_seconds
                reader.rows_per_second = _rows_per_second(member, report)
            self._streams[report.stream].learners[member.who] = readers

    def to_json(self) -> dict[str, Any]:
        return {
            "streams": [[key, each.shards, each.unread, each.counts] for key, each in self._streams.items()],
            "counted": [[*who, counts] for who, counts in self._counted.items()],
        }

    def load_json(self, state: Mapping[str, Any]) -> None:
        for key, shards, unread, counts in state["streams"]:
            self._streams[key] = Stream(shards, joined(unread), ReadCounts(*counts))
        self._counted = {(name, incarnation): ReadCounts(*counts) for name, incarnation, counts in state["counted"]}


def _rows_per_second(member: Member, report: ShardReport) -> float:
    """Return the speed of one of a learner's readers."""
    if not (member.step_seconds and member.full_steps and report.counts.rows):
        return UNTIMED_ROWS_PER_SECOND
    rows_per_step = report.counts.rows / member.full_steps * member.batch_share
    return rows_per_step / len(report.cursors) / member.credible_step_seconds
