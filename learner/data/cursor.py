"""One reader's place in a corpus of shards. See common/data/corpus.py for positions."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from typing import Generic, TypeVar

from ...common.data.corpus import Corpus, ReadCounts
from ...common.data.ranges import Range
from ...common.log import get_logger

log = get_logger("learner")

T = TypeVar("T")
PROGRESS_SECONDS = 10.0
"""Interval of the log messages during a long skip."""
EMPTY_RETRIES = 16


class NoItem(Enum):
    """Stands for a position at which no item begins. None could be an item."""

    NO_ITEM = 0


NO_ITEM = NoItem.NO_ITEM


class ShardCursor(Generic[T]):
    """Reads the item at any position, by opening its shard if necessary and skipping the items before it.

    Args:
        corpus: The run's corpus, with this reader's own `item_rows`.
        open_shard: Returns the items of a shard, given the corpus and the shard's number across passes.
        now: Returns the time in seconds.

    Attributes:
        position: The position of the open shard's next item, or None if no shard is open.
        skip_seconds: The time spent on skipping items.
    """

    def __init__(
        self, corpus: Corpus, open_shard: Callable[[Corpus, int], Iterable[T]], now: Callable[[], float]
    ) -> None:
        self.corpus = corpus
        self.position: int | None = None
        self.counts = ReadCounts()
        self.skip_seconds = 0.0
        self._open_shard = open_shard
        self._now = now
        self._items: Iterator[T] = iter(())
        self._empty: set[int] = set()
        self._logged_at = now()

    @property
    def are_all_empty(self) -> bool:
        # Among several readers, one may get the same shards in every pass, and never see the others.
        has_ended_many = self.counts.ended_shards > self.corpus.shards + EMPTY_RETRIES
        has_seen_only_empty = has_ended_many and not (self.counts.ended_rows or self.counts.rows)
        return len(self._empty) == self.corpus.shards or has_seen_only_empty

    def take(self, start: int) -> tuple[Range, T | NoItem]:
        """Return a range that includes `start` and needs no more reading, and the item that begins at `start`.

        There is no item if the shard is shorter, or if `start` lies inside an item. An item belongs to the reader that
        holds its first position.
        """
        corpus = self.corpus
        end = corpus.shard_end(start)
        try:
            position = self._seek(start)
            item = next(self._items, NO_ITEM) if position == start else NO_ITEM
        except Exception:
            message = "reading this shard failed; repair it, or make it empty so that the run skips it"
            log.warning("shard_failed", shard=corpus.shard_of(start) % corpus.shards, message=message)
            self.close()  # a generator that has raised would look like a shard that has ended
            raise
        if item is NO_ITEM and position <= start:
            first = end - corpus.stride
            self._end_shard(corpus.shard_of(start), rows=max(0, position - first))
            return (max(first, position), end), NO_ITEM
        if item is not NO_ITEM:
            position += corpus.item_rows
            is_repeat = corpus.pass_of(start) > 0 and not corpus.shard_rows
            self.counts = ReadCounts.total(self.counts, ReadCounts(corpus.item_rows, corpus.item_rows * is_repeat))
        self.position = position
        if position >= end:
            self.close()
        return (start, min(position, end)), item

    def fast_forward(self, rows: int) -> int:
        """Read past the first `rows` of the corpus without counting them, and return the next position."""
        position = 0
        while self.counts.rows < rows and not self.are_all_empty:
            (_, position), _ = self.take(position)
            self._log_progress(rows - self.counts.rows)
        self.counts = self.counts.replace(rows=0, repeated_rows=0)
        return position

    def close(self) -> None:
        """Release the open shard, and with it any files and worker processes."""
        self._items = iter(())
        self.position = None

    def _seek(self, start: int) -> int:
        """Return the position of the first item at or after `start`, or that of the shard's end if it is before."""
        corpus = self.corpus
        position = self.position
        if position is None or not position <= start < corpus.shard_end(position):
            self.close()
            self._items = iter(self._open_shard(corpus, corpus.shard_of(start)))
            # A shard of a known length is a part of an endless one, and follows its parts in the earlier passes.
            earlier_rows = corpus.skipped_rows + corpus.pass_of(start) * corpus.shard_rows
            position = corpus.shard_of(start) * corpus.stride - earlier_rows
        if position < start:
            began_at = self._logged_at = self._now()
            while position < start and next(self._items, NO_ITEM) is not NO_ITEM:
                position += corpus.item_rows
                self._log_progress(start - position)
            self.skip_seconds += self._now() - began_at
        return position

    def _log_progress(self, rows_left: int) -> None:
        if self._now() - self._logged_at >= PROGRESS_SECONDS:
            self._logged_at = self._now()
            log.info("skipping_data", rows_left=rows_left, message="skipping to this learner's place in the data")

    def _end_shard(self, number: int, *, rows: int) -> None:
        if not rows:
            self._empty.add(number % self.corpus.shards)
        self.counts = ReadCounts.total(self.counts, ReadCounts(ended_shards=1, ended_rows=rows))
        self.close()
