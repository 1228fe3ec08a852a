"""Yields the items of the shards that the run leases to this process. See common/data/corpus.py for the terms.

The ranks of a learner exchange their state before each batch. If one of them has no rows, all wait or end together,
so shards of unequal lengths cannot leave a rank alone in a collective. The wait lasts one round trip to the syncer. It
never touches the model, because a script may fetch a batch between its forward and backward passes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Generic, NamedTuple, TypeVar

import msgspec

from ...common.config import HEARTBEAT_SECONDS, SILENT_HEARTBEATS
from ...common.data.corpus import MAX_READERS, REPORTED_RANGES, REPORTED_SHARDS, Corpus, DataReport, Lease, ReadCounts
from ...common.data.ranges import Range
from ...common.errors import DilocoError, LimitReached, SettingError
from ...common.log import get_logger
from ..checks.model_warnings import ModelWarnings
from ..net.link import SessionLink
from ..state.lockstep import Lockstep
from ..state.row_queue import RowQueue
from ..state.timing import StepTimer
from .cursor import NO_ITEM, ShardCursor

log = get_logger("learner")

T = TypeVar("T")
POLL_SECONDS = 0.002
MAX_SKIP_SHARE = 0.1
SKIP_CHECK_SECONDS = 300.0
SKIP_CHECK_FRACTION = 0.9
"""Skipping gets a warning above MAX_SKIP_SHARE of the time. It comes in bursts, so it is judged only after
SKIP_CHECK_SECONDS, or SKIP_CHECK_FRACTION of the run."""
MEASURED_SHARDS = 2
MIN_SHARD_BATCHES = 16
"""Shorter shards lose over 3% of their rows, on average, if their last batch is short or dropped."""
_SHORT_SHARDS = (
    "loader workers batch each shard on its own, and these have only about {:.0f} batches each, so their short or "
    "dropped last ones cost many rows; put more rows into each shard, or use no workers"
)
ALL_EMPTY = "all {} shards are empty; check the data's path, and that each shard holds at least one whole batch"
_SLOW_SKIPPING = (
    "this learner spends {:.0%} of its time on skipping the batches of others; split the data into more shards than "
    "all learners have ranks (files of a `datasets` stream, or decoupled_diloco.Shards), or give each learner its own "
    "part and pass --private-data"
)


@dataclass(frozen=True, kw_only=True)
class Source(Generic[T]):
    """A corpus of shards, and how this process reads it."""

    corpus: Corpus
    open_shard: Callable[[Corpus, int], Iterable[T]]
    """Returns the items of a shard, given the run's corpus and the shard's number across passes."""
    items_per_batch: int = 1
    reads_rows: bool = False
    """Whether the items are rows, which the loader has yet to collate."""
    readers: int = 1
    """The number of shards that this process reads at a time, in turns."""
    first_reader: int = 0
    """The first one's number among the learner's readers. Ranks with the same number get the same positions."""
    max_passes: int | None = None
    cuts_batches: bool = False
    """Whether each shard is batched on its own, so that its last batch is short, or dropped."""


@dataclass
class _Reader(Generic[T]):
    number: int
    cursor: ShardCursor[T]
    reserve: int
    """The next shard to open without a lease."""
    queue: RowQueue


class _ReaderState(NamedTuple):
    number: int
    cursor: int | None
    trained: Sequence[Range]
    drawn: Sequence[Range]
    counts: ReadCounts
    is_waiting: bool


class _RankState(NamedTuple):
    """What each rank tells the first before a batch."""

    readers: Sequence[_ReaderState]
    batch_pass: int | None
    """The pass of the batch that this rank is ready to yield; None if it has none."""
    has_ended: bool


class _Decision(NamedTuple):
    """The first rank's reply."""

    lease: Lease | None = None
    is_cut_off: bool = False
    """Whether no further rows can be expected from the syncer for now."""
    needs_step: bool = False
    """Whether the run or the session is ending. The script learns that in step(), for which it needs a batch."""
    batch_pass: int | None = None
    """The highest pass of the ranks' batches; None unless all have one."""
    has_ended: bool = False


class ShardReader(Iterator[list[T]]):
    """Yields the items of each batch. Call open() and then start() first, on all ranks.

    Args:
        source: What to read.
        link: The session's link.
        lockstep: Connects the ranks that read.
        timer: The session's timer, from which waits are left out.
        warnings: The session's warnings.
    """

    def __init__(
        self, source: Source[T], link: SessionLink, lockstep: Lockstep, timer: StepTimer, warnings: ModelWarnings
    ) -> None:
        self._source = source
        self._link = link
        self._lockstep = lockstep
        self._timer = timer
        self._warnings = warnings
        numbers = range(source.first_reader, source.first_reader + source.readers)
        reported = max(REPORTED_RANGES, REPORTED_SHARDS // (source.readers * lockstep.data_world_size))
        self._readers = deque(
            _Reader(number, ShardCursor(source.corpus, source.open_shard, link.now), number, RowQueue(reported))
            for number in numbers
        )
        """The reader whose turn it is comes first."""
        self._corpus = source.corpus
        self._decision = _Decision()
        self._items: list[T] = []
        """The items of the next batch so far, and the pass of the first one."""
        self._items_pass = 0
        self._has_ended = False
        self._first_batch_at: float | None = None
        self._checks_skipping = source.first_reader == 0
        self._checks_tails = source.first_reader == 0 and source.cuts_batches
        link.mailbox.work.shard_queues = [reader.queue for reader in self._readers]

    def open(self) -> Corpus:
        """Wait for the first lease, and return the run's description of the corpus, which applies from now on."""
        self._exchange()
        while not (self._decision.lease or self._decision.is_cut_off):  # in that case, the next step() ends training
            self._wait()
            self._exchange()
        corpus = self._decision.lease.corpus if self._decision.lease else self._corpus
        self._corpus = corpus.replace(item_rows=self._source.corpus.item_rows)
        for reader in self._readers:
            reader.cursor.corpus = self._corpus
        return corpus

    def start(self, trained_rows: int) -> None:
        """Skip the rows that a checkpoint had trained on, unless the run already has a place in the corpus."""
        if not (trained_rows and self._decision.lease and self._decision.lease.is_unread):
            return
        message = (
            "the run continues from a checkpoint, so it skips as many rows from the start as that had trained on. "
            "Those are the same rows only if one process had read them; to continue another run, use --resume or --init"
        )
        log.info("skipping_data", rows_left=trained_rows, message=message)
        position = self._readers[0].cursor.fast_forward(trained_rows)
        with self._link.mailbox.work.lock:
            for reader in self._readers:
                reader.queue.draw((0, position))
                reader.queue.complete(1)
        self._exchange()

    def next_pass(self) -> int | None:
        """Return the pass of the next batch, from 0, or None at the end. All ranks call it, and get the same result."""
        while self._decision.batch_pass is None and not self._decision.has_ended:
            self._fill_batch()
            self._exchange()
            if self._decision.batch_pass is None:
                self._wait()
        return None if self._decision.has_ended else self._decision.batch_pass

    def __next__(self) -> list[T]:
        if self.next_pass() is None:
            raise StopIteration
        self._decision = self._decision._replace(batch_pass=None)
        self._check_skipping()
        self._check_tails()
        self._readers.rotate(-1)
        items = self._items
        self._items = []
        return items

    def close(self) -> None:
        for reader in self._readers:
            reader.cursor.close()

    def _fill_batch(self) -> None:
        """Read items until the batch is full, the data has ended, or the leases are used up."""
        corpus = self._corpus
        while len(self._items) < self._source.items_per_batch and not self._has_ended:
            places = [(start, each) for each in self._readers if (start := self._next_position(each)) is not None]
            if not places:
                return
            start, reader = min(places, key=lambda place: corpus.pass_of(place[0]))
            if self._source.max_passes is not None and corpus.pass_of(start) >= self._source.max_passes:
                # Only the syncer knows whether the last pass has rows left.
                self._has_ended = self._decision.needs_step or all(each.queue.undrawn for each in self._readers)
                return
            if reader.cursor.are_all_empty:
                if not any(each.cursor.counts.rows for each in self._readers):
                    raise self._lockstep.share_error(SettingError(ALL_EMPTY.format(corpus.shards)))
                self._has_ended = True  # a generator can be read only once
                return
            self._read(reader, start)

    def _next_position(self, reader: _Reader[T]) -> int | None:
        """Return where a reader continues, or None if it must wait for a lease."""
        lease = self._decision.lease
        expects_lease = not (self._decision.is_cut_off or (lease is not None and lease.is_suspended))
        if reader.queue.undrawn or expects_lease:
            return reader.queue.next_position
        return reader.reserve * self._corpus.stride if reader.cursor.position is None else reader.cursor.position

    def _read(self, reader: _Reader[T], start: int) -> None:
        lease = self._decision.lease
        if reader.cursor.position is None and not reader.queue.undrawn:
            reader.reserve += lease.readers if lease else len(self._readers)
        positions, item = reader.cursor.take(start)
        if lease is None or not lease.is_suspended:  # the work of a suspended learner is not merged
            with self._link.mailbox.work.lock:
                reader.queue.draw(positions)
        if item is not NO_ITEM:
            self._items_pass = self._items_pass if self._items else self._corpus.pass_of(start)
            self._items.append(item)

    def _wait(self) -> None:
        began_at = self._link.now()
        self._link.mailbox.idle(POLL_SECONDS)
        self._timer.leave_out_wait(self._link.now() - began_at)

    def _exchange(self) -> None:
        """Report this rank's state, and take over the newest lease."""
        work = self._link.mailbox.work
        is_ready = len(self._items) == self._source.items_per_batch or (self._has_ended and bool(self._items))
        with work.lock:
            readers = [_state_of(reader) for reader in self._readers]
        own = _RankState(readers, self._items_pass if is_ready else None, has_ended=self._has_ended and not is_ready)
        fields, *rest = self._lockstep.agree_on_data(own, self._decide)
        lease = msgspec.convert(fields, Lease | None)
        if lease is not None and lease != self._decision.lease:
            with work.lock:
                for reader in self._readers:
                    reader.queue.assign(() if lease.is_suspended else lease.ranges[reader.number])
                    reader.reserve = reader.reserve if lease.is_suspended else lease.reserve + reader.number
        self._decision = _Decision(lease, *rest)

    def _decide(self, reports: Sequence[Any]) -> _Decision:
        """On the first rank: post the learner's report, and decide for all ranks."""
        mailbox = self._link.mailbox
        if mailbox.leaving:
            raise DilocoError("the session is closed, so its loader has no more batches; read them before close()")
        ranks = [_RankState(*each) for each in reports]
        states = [_ReaderState(*each) for rank in ranks for each in rank.readers]
        readers = [state for _, state in sorted({each.number: each for each in states}.items())]
        is_waiting = any(each.is_waiting for each in states)
        with mailbox.work.lock:
            mailbox.work.report = DataReport(
                corpus=self._source.corpus,
                trained=tuple(sorted({positions for each in readers for positions in each.trained})),
                drawn=tuple(sorted({positions for each in readers for positions in each.drawn})),
                cursors=tuple(each.cursor for each in readers),
                counts=ReadCounts.total(*(msgspec.convert(each.counts, ReadCounts) for each in readers)),
                is_waiting=is_waiting,
            )
        if is_waiting:
            self._link.wake()

        lease, received_at = mailbox.shard_lease
        if lease is not None and len(lease.ranges) != len(readers) and not lease.is_suspended:
            raise LimitReached(f"a run can divide its data among at most {MAX_READERS} ranks and loader workers")
        is_silent = lease is not None and self._link.now() - received_at > SILENT_HEARTBEATS * HEARTBEAT_SECONDS
        leaves_unserved = mailbox.must_leave and (is_silent or lease is None)
        needs_step = mailbox.failure is not None or mailbox.final is not None or leaves_unserved
        passes = [each.batch_pass for each in ranks if each.batch_pass is not None]
        return _Decision(
            lease=lease,
            is_cut_off=is_silent or needs_step,
            needs_step=needs_step,
            batch_pass=max(passes) if len(passes) == len(ranks) else None,
            has_ended=any(each.has_ended for each in ranks),
        )

    def _check_tails(self) -> None:
        counts = self._readers[0].cursor.counts
        if self._checks_tails and counts.ended_shards >= MEASURED_SHARDS:
            self._checks_tails = False
            batches = counts.ended_rows / counts.ended_shards / self._corpus.item_rows
            if batches < MIN_SHARD_BATCHES:
                self._warnings.warn("data_warning", _SHORT_SHARDS.format(batches))

    def _check_skipping(self) -> None:
        now = self._link.now()
        if self._first_batch_at is None:  # finding the place after a join happens only once
            self._first_batch_at = now
            for reader in self._readers:
                reader.cursor.skip_seconds = 0.0
        seconds = now - self._first_batch_at
        skip_seconds = sum(reader.cursor.skip_seconds for reader in self._readers)
        if not (self._checks_skipping and skip_seconds > max(1.0, MAX_SKIP_SHARE * seconds)):
            return
        if seconds >= SKIP_CHECK_SECONDS or self._lockstep.progress(now).fraction >= SKIP_CHECK_FRACTION:
            self._checks_skipping = False
            self._warnings.warn("slow_skipping", _SLOW_SKIPPING.format(skip_seconds / seconds))


def _state_of(reader: _Reader[Any]) -> _ReaderState:
    queue = reader.queue
    return _ReaderState(
        number=reader.number,
        cursor=reader.cursor.position,
        trained=queue.trained,
        drawn=queue.drawn_ranges[-REPORTED_RANGES:],
        counts=reader.cursor.counts,
        is_waiting=not queue.undrawn,
    )
