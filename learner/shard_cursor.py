"""One process's place in a corpus of shards. See common/data_shards.py for positions."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import count
from numbers import Integral
from typing import Any, Generic, TypeVar

from ..common.data_shards import MAX_SHARDS, SHARD_SIZE, ReadCounts, shard_end
from ..common.epochs import Range, joined
from ..common.errors import SettingError
from ..common.log import get_logger

log = get_logger("learner")

T = TypeVar("T")
PROGRESS_SECONDS = 10.0
"""Interval of the log messages during a long skip."""
EMPTY_RETRIES = 16
ALL_EMPTY = "all {} shards are empty; check the data's path, and that each shard holds at least one whole batch"
_END: Any = object()


def check_shards(num_shards: object, batch_size: object, max_passes: object) -> None:
    """Raise SettingError unless these arguments of Session.shards() are valid."""
    given = {"num_shards": num_shards, "batch_size": batch_size, "max_passes": 1 if max_passes is None else max_passes}
    for name, value in given.items():
        if not (isinstance(value, Integral) and 1 <= int(value) <= MAX_SHARDS):
            hint = "; check that the data is on this machine" if name == "num_shards" and value == 0 else ""
            raise SettingError(f"{name} must be a whole number from 1 to 2^20, not {value!r}{hint}")


class ShardCursor(Generic[T]):
    """Reads the batch at any position, by opening its shard if necessary and skipping the batches before it.

    Args:
        shards: The number of shards in a pass.
        open_shard: Returns the batches of a shard, given its index and the number of the pass.
        batch_size: The number of positions in a batch.
        now: Returns the time in seconds.

    Attributes:
        position: The position of the open shard's next batch, or 0 if no shard is open.
        read: The ranges that need no more reading, oldest first. The owner may drop old ones.
        skip_seconds: The time spent on skipping batches.
    """

    def __init__(
        self, shards: int, open_shard: Callable[[int, int], Iterable[T]], batch_size: int, now: Callable[[], float]
    ) -> None:
        self.shards = shards
        self.position = 0
        self.read: deque[Range] = deque()
        self.counts = ReadCounts()
        self.skip_seconds = 0.0
        self._open_shard = open_shard
        self._batch_size = batch_size
        self._now = now
        self._batches: Iterator[T] = iter(())
        self._empty: set[int] = set()
        self._logged_at = now()

    @property
    def are_all_empty(self) -> bool:
        # Among several readers, one may get the same shards in every pass, and never see the others.
        has_seen_only_empty = not self.counts.ended_rows and self.counts.ended_shards > self.shards + EMPTY_RETRIES
        return len(self._empty) == self.shards or (has_seen_only_empty and not self.counts.rows)

    def pass_of(self, position: int) -> int:
        return position // SHARD_SIZE // self.shards

    def take(self, start: int, *, is_repeat: bool = False) -> list[T]:
        """Return the batch that begins at `start`, in a list, and add a range from `start` on to `read`.

        The list is empty if the shard is shorter, or if `start` lies inside a batch. A batch belongs to the reader that
        holds its first position.
        """
        try:
            is_inside_shard = self._seek(start)
            if is_inside_shard and self.position > start:
                self._mark(start, self.position)
                return []
            batch = next(self._batches, _END) if is_inside_shard else _END
        except Exception:
            message = "reading this shard failed; repair it, or make it empty so that the run skips it"
            log.warning("shard_failed", shard=start // SHARD_SIZE % self.shards, message=message)
            self.close()  # a generator that has raised would look like a shard that has ended
            raise
        if batch is _END:
            self._end_shard()
            return []
        self.position += self._batch_size
        self._mark(start, self.position)
        repeated = self._batch_size if is_repeat or self.pass_of(start) else 0
        self.counts = ReadCounts.total(self.counts, ReadCounts(self._batch_size, repeated))
        return [batch]

    def in_order(self, shard_numbers: Iterable[int]) -> Iterator[T]:
        """Yield all batches of these shards, or until all shards of the corpus have proved empty."""
        for number in shard_numbers:
            batches = self.take(number * SHARD_SIZE)
            while batches:
                yield from batches
                batches = self.take(self.position)
            if self.are_all_empty:
                return

    def fast_forward(self, batches: int) -> None:
        """Mark the first `batches` of the corpus as read, without counting their rows."""
        for done, _ in zip(range(batches), self.in_order(count()), strict=False):
            self._log_progress(batches - done)
        self.counts = self.counts._replace(rows=0, repeated_rows=0)

    def close(self) -> None:
        """Release the open shard, and with it any files and worker processes."""
        self._batches = iter(())
        self.position = 0

    def _seek(self, start: int) -> bool:
        """Move to the first batch that begins at or after `start`. Returns False if the shard ends before that."""
        is_ahead = 0 < self.position <= start < shard_end(self.position)
        if not is_ahead:
            self.close()
            number = start // SHARD_SIZE
            self._batches = iter(self._open_shard(number % self.shards, number // self.shards))
            self.position = number * SHARD_SIZE
        if self.position < start:
            began_at = self._logged_at = self._now()
            while self.position < start and next(self._batches, _END) is not _END:
                self.position += self._batch_size
                self._log_progress((start - self.position) // self._batch_size)
            self.skip_seconds += self._now() - began_at
        return self.position >= start

    def _log_progress(self, batches_left: int) -> None:
        if self._now() - self._logged_at >= PROGRESS_SECONDS:
            self._logged_at = self._now()
            log.info("skipping_data", batches_left=batches_left, message="skipping to this learner's place in the data")

    def _end_shard(self) -> None:
        number, rows = divmod(self.position, SHARD_SIZE)
        if not rows:
            self._empty.add(number % self.shards)
        self.counts = ReadCounts.total(self.counts, ReadCounts(ended_shards=1, ended_rows=rows))
        self._mark(self.position, shard_end(self.position))
        self.close()

    def _mark(self, start: int, stop: int) -> None:
        previous = [self.read.pop()] if self.read else []
        self.read.extend(joined([*previous, (start, stop)]))
