"""Positions in a corpus, and what learners and the syncer tell each other about them (docs/method/data.md).

Shards are numbered across passes: with 16 shards, number 19 is the fourth shard in the second pass. Its row 5 has the
*position* 19 * stride + 5. If the shards' lengths are unknown, the stride leaves room for any, and whoever finds the
end of a shard reports the rest of that room as done. A *table* is a corpus of one shard in which seeking is free.

The syncer leases ranges of positions to *readers*. A learner has one for a table, and otherwise one for each loader
worker of each data-parallel rank.
"""

from __future__ import annotations

from typing import NamedTuple

from .plan import Quota
from .ranges import Range

MAX_SHARD_ROWS = 2**36
MAX_SHARDS = 2**20
MAX_POSITION = 2**63
MAX_READERS = 1024
"""The most readers of shards in a run. It bounds the size of the heartbeats."""
LEASED_RANGES = 8
REPORTED_RANGES = 32
"""A heartbeat tells each reader up to LEASED_RANGES ranges, and repeats its last REPORTED_RANGES trained ones."""
REPORTED_SHARDS = 128
"""A learner with few readers of shards repeats this many ranges. After an outage, the run misses any earlier ones."""
PROBED_SHARDS = 4
"""Learners compare the first items of this many shards."""


class Corpus(NamedTuple):
    """A learner's training data. The run keeps the description of the first learner that has each `key`."""

    key: int
    """Identifies the data. Only learners with the same value divide it."""
    shards: int = 1
    shard_rows: int = 0
    """The length of each shard, or 0 if it is unknown."""
    is_table: bool = False
    """Whether seeking is free. If not, a reader reaches a position by reading its shard from the start."""
    item_rows: int = 1
    """The number of positions in each item of a shard."""
    probes: tuple[float, ...] = ()
    """Fingerprints of the first items of evenly spaced shards; empty if they cannot be compared."""
    skipped_rows: int = 0
    """The rows of each endless shard that come before its first position, because a checkpoint has trained on them."""
    may_repeat: bool = True
    """False if the script limits its passes, so that the run must not plan extra ones."""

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


class ReadCounts(NamedTuple):
    """Cumulative counters of a reader, a learner or a corpus."""

    rows: int = 0
    repeated_rows: int = 0
    """The part of `rows` that is from a pass after the first."""
    ended_shards: int = 0
    ended_rows: int = 0
    """The total length of the `ended_shards`, from which the length of the others is estimated."""

    @classmethod
    def total(cls, *counts: ReadCounts) -> ReadCounts:
        return cls(*map(sum, zip(*counts, strict=True)))


class DataReport(NamedTuple):
    """What a learner has read. For a table, only `trained` is set, because join() has described it."""

    trained: tuple[Range, ...] = ()
    """The latest ranges that optimizer steps have trained on."""
    corpus: Corpus | None = None
    drawn: tuple[Range, ...] = ()
    """The ranges that have been read for the current step."""
    cursors: tuple[int | None, ...] = ()
    """Each reader's next position in its open shard, or None if it has none."""
    counts: ReadCounts = ReadCounts()
    is_waiting: bool = False
    """Whether a reader has used up its lease."""


class Lease(NamedTuple):
    """The positions that one learner's readers are to read next."""

    corpus: Corpus
    ranges: tuple[tuple[Range, ...], ...]
    """Each reader's ranges, in reading order. Except in a table, none crosses the end of a shard."""
    is_last: bool = False
    """Whether all of the job's remaining rows are leased, so that the learner has done its part after these."""
    is_suspended: bool = False
    """Whether the learner gets no rows, because it is excluded or the run is below its quorum."""
    is_unread: bool = False
    """Whether the run has read nothing yet, of this corpus or a former one."""
    reserve: int = 0
    readers: int = 1
    """While the syncer is away, this learner's reader `r` takes the shards `reserve + r + k * readers`, for k = 0, 1,
    and so on. They are not leased, and differ between all `readers` of the corpus."""


class Assignment(NamedTuple):
    """One learner's part of the run's job, and of its data. Either is None if the learners do not share it."""

    name: str
    incarnation: int
    quota: Quota | None = None
    lease: Lease | None = None
