"""A corpus in shards of unknown lengths, as one sequence of positions (docs/train/pretraining.md).

Shards are numbered across passes: with 16 shards, number 19 is the fourth shard in the second pass. Each has room for
SHARD_SIZE rows, so its row 5 has the *position* 19 * SHARD_SIZE + 5. Whoever finds the end of a shard reports the rest
of that room as read. All that a run must remember is therefore a short list of unread ranges.

A *reader* is one data-parallel rank of a learner. The syncer assigns ranges to readers
(syncer/rounds/shared_streams.py), and they report what they have read (learner/shard_reader.py). A stream without
shards is a corpus of one shard, in which each reader skips the ranges of the others.
"""

from __future__ import annotations

from typing import NamedTuple

from .epochs import Range

SHARD_SIZE = 2**36
MAX_SHARDS = 2**20
MAX_POSITION = 2**63
MAX_READERS = 1024
"""The most readers in a run. It bounds the size of the heartbeats."""
RANGES_PER_READER = 16
"""A reader's report has at least this many of its latest ranges, which covers two whole assignments."""


class ReadCounts(NamedTuple):
    """Cumulative counters of a reader, a learner or a run."""

    rows: int = 0
    repeated_rows: int = 0
    """The part of `rows` that is from a later pass, or that another reader has probably read too."""
    ended_shards: int = 0
    ended_rows: int = 0
    """The total length of the `ended_shards`, from which the length of the others is estimated."""

    @classmethod
    def total(cls, *counts: ReadCounts) -> ReadCounts:
        return cls(*map(sum, zip(*counts, strict=True)))


class ShardReport(NamedTuple):
    """What a learner has read, for its heartbeats."""

    stream: int
    """Identifies the corpus. Only learners with the same value divide it."""
    shards: int
    cursors: tuple[int, ...]
    """Each reader's next position in its open shard, or 0 if it has none."""
    read: tuple[Range, ...]
    counts: ReadCounts


class AssignedShards(NamedTuple):
    """The positions that one learner is to read next."""

    name: str
    incarnation: int
    shards: int
    """The number of shards in a pass, as the corpus's first learner has declared it."""
    is_unread: bool
    """Whether the run has read nothing yet, of this corpus or a former one."""
    ranges: tuple[tuple[Range, ...], ...]
    """Each reader's ranges, in reading order. None crosses the end of a shard."""
    reserve: int
    readers: int
    """While the syncer is away, this learner's reader `r` takes the shards `reserve + r + k * readers`, for k = 0, 1,
    and so on. They are unassigned, and differ between all `readers` of the corpus."""


def shard_end(position: int) -> int:
    """Return the first position of the next shard."""
    return (position // SHARD_SIZE + 1) * SHARD_SIZE
