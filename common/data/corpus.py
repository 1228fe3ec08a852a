"""Positions in a corpus, and what learners and the syncer tell each other about them (docs/method/data.md).

Shards are numbered across passes: with 16 shards, number 19 is the fourth shard in the second pass. Its row 5 has the
*position* 19 * stride + 5. If the shards' lengths are unknown, the stride leaves room for any, and whoever finds the
end of a shard reports the rest of that room as done. A map-style dataset is one shard in which seeking is free.

The syncer leases ranges of positions to *readers*. A learner has one for a map-style dataset, and otherwise one for
each loader worker of each data-parallel rank.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain
from typing import Annotated

from msgspec import Meta, field
from msgspec.structs import astuple

from ..schema import MAX_COUNT, Count, Name, PositiveCount, Record
from .plan import JobShare
from .ranges import Range

MAX_SHARD_ROWS = 2**36
MAX_SHARDS = 2**20
MAX_POSITION = 2**62
MAX_READERS = 1024
"""The most readers of shards in a run. It bounds the size of the heartbeats."""
LEASED_RANGES = 8
REPORTED_RANGES = 32
"""A heartbeat tells each reader up to LEASED_RANGES ranges, and repeats its last REPORTED_RANGES trained ones."""
REPORTED_SHARDS = 128
"""A learner with few readers of shards repeats this many ranges. After an outage, the run misses any earlier ones."""
PROBED_SHARDS = 4
"""Learners compare the first items of this many shards."""

Position = Annotated[int, Meta(ge=0, le=MAX_POSITION)]
Probe = Annotated[float, Meta(ge=-MAX_COUNT, le=MAX_COUNT)]
LeasedRanges = Annotated[tuple[tuple[Position, Position], ...], Meta(max_length=LEASED_RANGES)]
ReportedRanges = Annotated[tuple[tuple[Position, Position], ...], Meta(max_length=2 * REPORTED_RANGES * MAX_READERS)]


# These records omit their defaults, because the heartbeats repeat them for each learner, every second.
class Corpus(Record, frozen=True, omit_defaults=True):
    """A learner's training data. The run keeps the description of the first learner that has each `key`."""

    key: Annotated[int, Meta(ge=-MAX_COUNT, le=MAX_COUNT)]
    """Identifies the data. Only learners with the same value divide it."""
    shards: Annotated[int, Meta(ge=1, le=MAX_SHARDS)] = 1
    shard_rows: Count = 0
    """The length of each shard, or 0 if it is unknown."""
    is_map_style: bool = field(default=False, name="is_table")  # the name that is sent and stored
    """Whether seeking is free. If not, a reader reaches a position by reading its shard from the start."""
    item_rows: PositiveCount = 1
    """The number of positions in each item of a shard."""
    probes: Annotated[tuple[Probe, ...], Meta(max_length=PROBED_SHARDS + 1)] = ()
    """Fingerprints of the first items of evenly spaced shards; empty if they cannot be compared."""
    skipped_rows: Count = 0
    """The rows of each endless shard that come before its first position, because a checkpoint has trained on them."""

    @property
    def stride(self) -> int:
        return self.shard_rows or MAX_SHARD_ROWS

    def shard_of(self, position: int) -> int:
        return position // self.stride

    def pass_of(self, position: int) -> int:
        return position // self.stride // self.shards

    def shard_end(self, position: int) -> int:
        """Return the first position of the next shard."""
        return (self.shard_of(position) + 1) * self.stride

    def pass_end(self, position: int) -> int:
        """Return the first position of the next pass."""
        return (self.pass_of(position) + 1) * self.shards * self.stride


class ReadCounts(Record, frozen=True, omit_defaults=True):
    """Cumulative counters of a reader, a learner or a corpus."""

    rows: Count = 0
    repeated_rows: Count = 0
    """The part of `rows` that is from a pass after the first."""
    ended_shards: Count = 0
    ended_rows: Count = 0
    """The total length of the `ended_shards`, from which the length of the others is estimated."""

    @classmethod
    def total(cls, *counts: ReadCounts) -> ReadCounts:
        # Totals are stored, so false reports must not push them beyond what a reader accepts.
        return cls(*(min(sum(values), MAX_COUNT) for values in zip(*map(astuple, counts), strict=True)))

    def since(self, earlier: ReadCounts) -> ReadCounts:
        """Return by how much each counter has risen."""
        return ReadCounts(*(max(0, new - old) for new, old in zip(astuple(self), astuple(earlier), strict=True)))


class DataReport(Record, frozen=True, omit_defaults=True):
    """What a learner has read. For a map-style dataset, only `trained` is set, because join() has described it."""

    trained: ReportedRanges = ()
    """The latest ranges that optimizer steps have trained on."""
    corpus: Corpus | None = None
    drawn: ReportedRanges = ()
    """The ranges that have been read for the current step."""
    cursors: Annotated[tuple[Position | None, ...], Meta(max_length=MAX_READERS)] = ()
    """Each reader's next position in its open shard, or None if it has none."""
    counts: ReadCounts = ReadCounts()
    is_waiting: bool = False
    """Whether a reader has used up its lease."""

    def validate(self) -> None:
        _check_ranges(self.trained + self.drawn)
        if self.corpus is not None and (self.corpus.is_map_style or self.corpus.key < 0):
            raise ValueError("only the syncer describes map-style datasets, whose keys are negative")


class Lease(Record, frozen=True, omit_defaults=True):
    """The positions that one learner's readers are to read next."""

    corpus: Corpus
    ranges: Annotated[tuple[LeasedRanges, ...], Meta(max_length=MAX_READERS)]
    """Each reader's ranges, in reading order. Except in a map-style dataset, none crosses the end of a shard."""
    is_last: bool = False
    """Whether all of the job's remaining rows are leased, so that the learner has done its part after these."""
    is_suspended: bool = False
    """Whether the learner gets no rows, because it is excluded or the run is below its quorum."""
    is_unread: bool = False
    """Whether the run has read nothing yet, of this corpus or a former one."""
    reserve: Position = 0
    readers: PositiveCount = 1
    """While the syncer is away, this learner's reader `r` takes the shards `reserve + r + k * readers`, for k = 0, 1,
    and so on. They are not leased, and differ between all `readers` of the corpus."""

    def validate(self) -> None:
        _check_ranges(chain.from_iterable(self.ranges))


class LearnerAssignment(Record, frozen=True, omit_defaults=True):
    """One learner's part of the run's job, and of its data. Either is None if the learners do not share it."""

    name: Name
    incarnation: PositiveCount
    share: JobShare | None = None
    lease: Lease | None = None


def _check_ranges(ranges: Iterable[Range]) -> None:
    if any(start >= stop for start, stop in ranges):
        raise ValueError("a range of positions is empty")
