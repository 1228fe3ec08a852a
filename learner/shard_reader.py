"""Yields the batches of the shards that the run assigns to this process. See common/data_shards.py for the terms.

A batch counts as read once it has been drawn, so the reader need not know which step trains on it.

The ranks of a learner exchange their state before each batch. If one of them has no rows, all wait or end together,
so shards of unequal lengths cannot leave a rank alone in a collective. The wait lasts one round trip to the syncer. It
never touches the model, because a script may fetch a batch between its forward and backward passes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple, TypeVar

from ..common.config import HEARTBEAT_SECONDS, SILENT_HEARTBEATS
from ..common.data_shards import (
    MAX_READERS,
    RANGES_PER_READER,
    SHARD_SIZE,
    AssignedShards,
    ReadCounts,
    ShardReport,
)
from ..common.epochs import Range, without
from ..common.errors import DilocoError, LimitReached, SettingError
from ..common.log import get_logger
from .checks.model_warnings import ModelWarnings
from .net.link import SessionLink
from .shard_cursor import ALL_EMPTY, ShardCursor
from .state.lockstep import Lockstep
from .state.timing import StepTimer

log = get_logger("learner")

T = TypeVar("T")
POLL_SECONDS = 0.002
RANGES_PER_LEARNER = 128
"""A learner reports about this many of its latest ranges. After an outage, the run misses any earlier ones."""
MAX_SKIP_SHARE = 0.1
SKIP_CHECK_SECONDS = 300.0
SKIP_CHECK_FRACTION = 0.9
"""Skipping gets a warning above MAX_SKIP_SHARE of the time. It comes in bursts, so it is judged only after
SKIP_CHECK_SECONDS, or SKIP_CHECK_FRACTION of the run."""
_SLOW_SKIPPING = (
    "this learner spends {:.0%} of its time on skipping the batches of others; split the data into more shards than "
    "all learners have ranks (with a Trainer, files of a `datasets` stream), or give each "
    "learner its own part and pass --private-data"
)


class _RankState(NamedTuple):
    """What each rank tells the first before a batch."""

    reader: int
    cursor: int
    read: Sequence[Range]
    counts: ReadCounts
    batch_pass: int | None
    """The pass of the batch that this rank is ready to yield; None if it has none."""
    has_ended: bool


class _Decision(NamedTuple):
    """The first rank's reply."""

    assigned: AssignedShards | None = None
    is_cut_off: bool = False
    """Whether no further rows can be expected from the syncer for now."""
    needs_step: bool = False
    """Whether the run or the session is ending. The script learns that in step(), for which it needs a batch."""
    batch_pass: int | None = None
    """The highest pass of the ranks' batches; None unless all have one."""
    has_ended: bool = False


class ShardReader(Iterator[T]):
    """The iterator of Session.shards(). Call start() first, on all ranks.

    Args:
        cursor: Reads the corpus.
        link: The session's link.
        lockstep: Connects the ranks that read.
        stream: Identifies the corpus.
        reader: This process's number among the learner's readers. Ranks with the same number get the same positions.
        max_passes: The iterator ends after this many passes; None for no limit.
        timer: The session's timer, from which waits are left out.
        warnings: The session's warnings.
    """

    def __init__(
        self,
        cursor: ShardCursor[T],
        link: SessionLink,
        lockstep: Lockstep,
        *,
        stream: int,
        reader: int,
        max_passes: int | None,
        timer: StepTimer,
        warnings: ModelWarnings,
    ) -> None:
        self._cursor = cursor
        self._link = link
        self._lockstep = lockstep
        self._stream = stream
        self._reader = reader
        self._max_passes = max_passes
        self._timer = timer
        self._warnings = warnings
        self._decision = _Decision()
        self._ranges: list[Range] = []
        """The assigned ranges that this process has not read."""
        self._reserve = reader
        """The next shard to open if the syncer is away."""
        self._batch: list[T] = []
        """The batch that has been read but not yielded, if any."""
        self._has_ended = False
        self._first_batch_at: float | None = None
        self._checks_skipping = reader == 0

    def start(self, trained_batches: int, *, adopts_shards: bool = False) -> None:
        """Wait for the first assignment.

        Args:
            trained_batches: The batches that a checkpoint had trained on before this run began. They are skipped,
                unless the run already has a place in the corpus.
            adopts_shards: Whether the corpus can be cut into the run's number of shards, if that differs.

        Raises:
            SettingError: The run's corpus has a different number of shards.
        """
        self._exchange()
        while not (self._decision.assigned or self._decision.is_cut_off):
            self._wait()
            self._exchange()
        if (assigned := self._decision.assigned) is None:
            return  # the next step() ends the training
        if assigned.shards != self._cursor.shards and not adopts_shards:
            raise SettingError(
                f"this learner has {self._cursor.shards} shards, but the run has {assigned.shards}; give all learners "
                "the same shards in the same order, or pass --private-data to all if each site has its own. To "
                "switch the run to another corpus, pass join() a new data_hash"
            )
        self._cursor.shards = assigned.shards
        if trained_batches and assigned.is_unread:
            message = "the run continues from a checkpoint, so it skips the batches that the script had trained on"
            log.info("skipping_data", batches_left=trained_batches, message=message)
            self._cursor.fast_forward(trained_batches)
            self._ranges = without(self._ranges, self._cursor.read)
            self._exchange()

    def next_pass(self) -> int | None:
        """Return the pass of the next batch, from 0, or None at the end. All ranks call it, and get the same result."""
        while self._decision.batch_pass is None and not self._decision.has_ended:
            self._draw()
            self._exchange()
            if self._decision.batch_pass is None:
                self._wait()
        return None if self._decision.has_ended else self._decision.batch_pass

    def __next__(self) -> T:
        if self.next_pass() is None:
            raise StopIteration
        self._decision = self._decision._replace(batch_pass=None)
        self._check_skipping()
        return self._batch.pop()

    def _draw(self) -> None:
        """Read this process's next batch, unless it has one, or has no rows."""
        cursor = self._cursor
        while not (self._batch or self._has_ended):
            is_repeat = False
            if self._ranges:
                start = self._ranges[0][0]
            elif self._decision.is_cut_off:
                start, is_repeat = self._unassigned_position()
            else:
                return
            is_past_last_pass = self._max_passes is not None and cursor.pass_of(start) >= self._max_passes
            if is_past_last_pass and not (self._ranges or self._decision.needs_step):
                return  # only the syncer knows whether the last pass has rows left
            if cursor.are_all_empty and not cursor.counts.rows:
                raise self._lockstep.share_error(SettingError(ALL_EMPTY.format(cursor.shards)))
            self._has_ended = is_past_last_pass or cursor.are_all_empty  # a generator can be read only once
            if not self._has_ended:
                self._batch = cursor.take(start, is_repeat=is_repeat)
                self._ranges = without(self._ranges, [cursor.read[-1]])

    def _unassigned_position(self) -> tuple[int, bool]:
        """Choose where to read while the syncer is away. Also return whether others probably read there too."""
        assigned = self._decision.assigned
        if position := self._cursor.position:
            is_shared_shard = assigned is not None and position // SHARD_SIZE < assigned.reserve
            return position, is_shared_shard
        shard = self._reserve
        self._reserve += assigned.readers if assigned else 1
        return shard * SHARD_SIZE, False

    def _wait(self) -> None:
        began_at = self._link.now()
        self._link.mailbox.idle(POLL_SECONDS)
        self._timer.leave_out_wait(self._link.now() - began_at)

    def _exchange(self) -> None:
        """Report this rank's state, and take over the newest assignment."""
        cursor = self._cursor
        while len(cursor.read) > max(RANGES_PER_READER, RANGES_PER_LEARNER // self._lockstep.data_world_size):
            cursor.read.popleft()
        batch_pass = cursor.pass_of(cursor.position) if self._batch else None
        own = _RankState(self._reader, cursor.position, tuple(cursor.read), cursor.counts, batch_pass, self._has_ended)
        fields, *rest = self._lockstep.agree_on_data(own, self._decide)
        assigned = None if fields is None else AssignedShards(*fields)
        if assigned is not None and assigned != self._decision.assigned:
            self._ranges = without(assigned.ranges[self._reader], cursor.read)
            self._reserve = assigned.reserve + self._reader
        self._decision = _Decision(assigned, *rest)

    def _decide(self, reports: Sequence[Any]) -> _Decision:
        """On the first rank: post the learner's report, and decide for all ranks."""
        mailbox = self._link.mailbox
        if mailbox.leaving:
            raise DilocoError("the session is closed, so shards() has no more batches; read them before close()")
        ranks = [_RankState(*each) for each in reports]
        readers = [state for _, state in sorted({each.reader: each for each in ranks}.items())]
        passes = [each.batch_pass for each in ranks if each.batch_pass is not None]
        are_all_ready = len(passes) == len(ranks)
        report = ShardReport(
            stream=self._stream,
            shards=self._cursor.shards,
            cursors=tuple(each.cursor for each in readers),
            read=tuple({positions for each in ranks for positions in each.read}),
            counts=ReadCounts.total(*(each.counts for each in readers)),
        )
        mailbox.post_shard_report(report, is_waiting=not are_all_ready)
        if not are_all_ready:
            self._link.wake()

        assigned, received_at = mailbox.assigned_shards
        if assigned is not None and len(assigned.ranges) != len(readers):
            raise LimitReached(f"a run can divide its data among at most {MAX_READERS} ranks; use fewer learners")
        is_silent = assigned is not None and self._link.now() - received_at > SILENT_HEARTBEATS * HEARTBEAT_SECONDS
        leaves_unserved = mailbox.must_leave and (is_silent or assigned is None)
        needs_step = mailbox.failure is not None or mailbox.final is not None or leaves_unserved
        has_ended = any(each.has_ended for each in ranks)
        return _Decision(
            assigned, is_silent or needs_step, needs_step, max(passes) if are_all_ready else None, has_ended
        )

    def _check_skipping(self) -> None:
        now = self._link.now()
        if self._first_batch_at is None:  # finding the place after a join happens only once
            self._first_batch_at = now
            self._cursor.skip_seconds = 0.0
        seconds = now - self._first_batch_at
        is_costly = self._cursor.skip_seconds > max(1.0, MAX_SKIP_SHARE * seconds)
        if not (self._checks_skipping and is_costly):
            return
        if seconds >= SKIP_CHECK_SECONDS or self._lockstep.progress(now).fraction >= SKIP_CHECK_FRACTION:
            self._checks_skipping = False
            self._warnings.warn("slow_skipping", _SLOW_SKIPPING.format(self._cursor.skip_seconds / seconds))
