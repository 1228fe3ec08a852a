"""A learner's part of the run's work: its share of the job and of the batch, and its readers' rows. No I/O.

The share and a table's lease change only at step boundaries. All ranks of a mesh therefore take the same number of
micro-batches, and draw the same positions.
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from ...common.data.corpus import DataReport, Lease
from ...common.data.job import Job, round_up, table_size
from ...common.data.plan import JobShare, JobState, SharedJob
from ...common.data.ranges import joined, size_of
from ...common.net.messages import SyncerHeartbeat, Who
from .batch_size import BatchSizer
from .row_queue import Drawn, RowQueue
from .timing import Progress

SMOOTHING_STEPS = 20
"""Time constant, in this learner's steps, with which its learning rate adapts to a new number of learners."""
MAX_PREFETCH_STEPS = 256
"""If a loader is more steps ahead of training than this, the job's `batch_size` is reported as wrong."""
MAX_LEFT_OVER = 0.75
"""The ratio of still queued to trained rows at the end of an epoch above which the job's `batch_size` must be wrong.
Ignoring gradient accumulation gives at least 1, while the steps that a gradient scaler skips give far less."""


class ScheduleSnapshot(NamedTuple):
    """What a syncer's heartbeat says about one learner's work. `job` and `state` are None unless the job is shared."""

    job: SharedJob | None = None
    state: JobState | None = None
    share: JobShare | None = None
    lease: Lease | None = None
    learners: int = 0
    """The number of learners that have a share of the job."""

    @classmethod
    def of(cls, heartbeat: SyncerHeartbeat, who: Who) -> ScheduleSnapshot:
        own = next((each for each in heartbeat.assignments if (each.name, each.incarnation) == who), None)
        job, state = (heartbeat.job, heartbeat.job_state) if heartbeat.job and heartbeat.job_state else (None, None)
        if own is None:
            return cls(job, state)
        share = own.share if job else None
        learners = sum(each.share is not None for each in heartbeat.assignments)
        if share is not None:
            # Never assume that the others are faster. After two steps of compiling, the syncer may believe that they
            # are fifty times as fast, and a few ordinary steps would then move this learner's schedule to its end for
            # good. A learner that really is slow loses nothing, because heartbeats update it during its steps.
            share = share.replace(speedup=min(share.speedup, learners))
        return cls(job, state, share, own.lease, learners)


class LearnerProgress:
    """Sizes a learner's steps, and records what they have trained on. Thread-safe, for loaders that prefetch.

    Attributes:
        job: What this learner's script would do alone.
        schedule: As of the last step boundary.
        table: The rows of the job's dataset.
        shard_queues: The rows of this process's readers of shards.
        report: What this learner has read, for its heartbeats; None if the script chooses its own rows.
        is_miscounted: Whether the loader has drawn far more or fewer rows of the table than the job implies.
    """

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.job = Job()
        self.sizer = BatchSizer()
        self.schedule = ScheduleSnapshot()
        self.table = RowQueue()
        self.shard_queues: Sequence[RowQueue] = ()
        self.report: DataReport | None = None
        self.is_miscounted = False
        self._full_steps = 0.0
        """The sum of `batch_share` over all steps."""
        self._step_rows: int | None = None
        """The exact number of the table's rows in the current step, if the sampler knows it."""
        self._largest_step = 0
        self._skipped = 0
        """The rows of this epoch that count as trained although the loader never read them, as with `drop_last`."""
        self._completed = 0
        """The number of rows that were drawn and trained on in the current pass over the loader."""
        self._estimate = 0.0
        """The highest estimate of the global step so far, which keeps the reported progress from going backward."""
        self._learners = 1.0
        """A moving average of the number of learners, so that the learning rate never jumps."""

    def declare(self, job: Job) -> None:
        self.job = job
        self.sizer = BatchSizer(job.accumulation)

    def assign(self, schedule: ScheduleSnapshot) -> None:
        with self.lock:
            self.schedule = schedule
            self.sizer.follow(schedule.job, schedule.share)
            lease = schedule.lease
            self.table.assign(lease.ranges[0] if lease and lease.corpus.is_table and lease.ranges else ())

    @property
    def has_peers(self) -> bool:
        """Whether other learners are working on the same job."""
        return self.schedule.share is not None and self.schedule.share.speedup > 1

    # --- progress ----------------------------------------------------------------------------------------------------
    def count_step(self) -> None:
        """Count one optimizer step, and mark its rows as trained."""
        with self.lock:
            steps_before = self._full_steps
            self._full_steps += self.sizer.batch_share
            if self.schedule.state is not None:
                self._learners += (self.schedule.state.learners - self._learners) / SMOOTHING_STEPS
            for queue in self.shard_queues:
                queue.complete(len(queue.drawn))
            if self.reads_table:
                rows_before = round_up(steps_before * self.step_work)
                self._complete_rows(round_up(self._full_steps * self.step_work) - rows_before)
                self.report = DataReport(self.table.trained)
            elif self.report is not None and self.report.drawn:
                # The report has the draws of all ranks, and they may not exchange another if this step is the last.
                trained = tuple(joined(sorted([*self.report.trained, *self.report.drawn])))
                self.report = self.report.replace(trained=trained, drawn=())
            self.sizer.end_step()

    @property
    def step_work(self) -> float:
        """The work in the script's whole batch, in the unit of `SharedJob.total` or else in positions of the table."""
        if (shared := self.schedule.job) is not None:
            return shared.step_work(shared.epochs_per_step(self.job))
        return self.table_size * min(self.job.epochs_per_step, 1.0)

    @property
    def is_exhausted(self) -> bool:
        """Whether this learner has done its part of the shared job, and the others have all that is left."""
        with self.lock:
            share = self.schedule.share
            lease = self.schedule.lease
            if share is None:
                return False
            if self.reads_table:
                return lease is not None and lease.is_last and not self.table.untrained
            return self._full_steps >= share.last_step - 1e-6

    def refine(self, announced: Progress) -> Progress:
        """Advance `announced` by the work that the syncer has not counted yet, assuming that all learners kept pace."""
        with self.lock:
            job, state, share, *_ = self.schedule
            if job is None or state is None or not announced.steps:
                return announced
            if share is None:
                uncounted = 0.0
            elif self.reads_table:
                rows = size_of(self.table.lease) - size_of(self.table.untrained)
                uncounted = math.floor(share.speedup * rows / state.epoch_factor)
            else:
                own_steps = max(0.0, self._full_steps - share.counted_steps)
                uncounted = share.speedup * own_steps * self.step_work / state.epoch_factor
            steps = min(job.steps_in(state.done + uncounted), job.steps - 1)
            self._estimate = max(self._estimate, announced.exact, steps * announced.steps / job.steps)
            return Progress(
                self._estimate, announced.steps, self._learners, announced.due, job.start_fraction, job.start_delay
            )

    # --- the table ---------------------------------------------------------------------------------------------------
    @property
    def table_size(self) -> int:
        """The positions in an epoch of this learner's dataset, or 0 if the run cannot lease them."""
        size = table_size(self.job.dataset_size or 0, self.job.epochs_per_step)
        if size and (shared := self.schedule.job) is not None:
            return shared.table_size if shared.dataset_size == self.job.dataset_size else 0
        return size

    @property
    def reads_table(self) -> bool:
        return self.report is not None and self.report.corpus is None

    def new_iteration(self, *, follows_epoch: bool) -> Drawn:
        """Return the draws of a new iterator over the table. `follows_epoch`: the previous one was read to its end."""
        with self.lock:
            self.report = self.report or DataReport()
            completed = self._completed
            self._completed = self._skipped = 0
            if not follows_epoch:
                return deque()
            # A loop that fetches one batch ahead begins the next epoch before it trains on the last batch.
            if len(self.table.drawn) <= 2 * self.step_work:
                return self.table.drawn
            has_trained = completed > 0  # otherwise the script has only evaluated on these rows
            self.is_miscounted |= has_trained and len(self.table.drawn) > MAX_LEFT_OVER * completed
            return deque()

    def next_position(self, drawn: Drawn) -> int | None:
        """Switch to the iterator with these draws, and return its next position; None if the lease is used up."""
        with self.lock:
            self.table.switch_to(drawn)
            return self.table.next_position

    def draw(self, drawn: Drawn) -> int | None:
        """Like next_position(), but also add the position to `drawn`."""
        with self.lock:
            position = self.next_position(drawn)
            self.table.draw(None if position is None else (position, position + 1))
            return position

    def add_step_rows(self, count: int) -> None:
        """Declare that the current step completes `count` more drawn rows, in place of the mean number per step."""
        with self.lock:
            self._step_rows = (self._step_rows or 0) + count

    def complete_all_but(self, prefetched: int) -> None:
        """Declare that the current step completes all drawn positions, except for the newest `prefetched` ones."""
        with self.lock:
            self._step_rows = max(0, len(self.table.drawn) - prefetched)

    def _complete_rows(self, mean_rows: int) -> None:
        available = len(self.table.drawn)
        rows = mean_rows if self._step_rows is None else min(self._step_rows, available)
        self._step_rows = None
        draws = min(rows, available)
        self._completed += draws
        # A loop may train on a copy of its batches, and its steps must count all the same.
        self.table.complete(draws, undrawn_rows=self._skip(rows - draws, draws) if draws else rows)
        self.is_miscounted |= len(self.table.drawn) > MAX_PREFETCH_STEPS * self.step_work

    def _skip(self, missing: int, drawn: int) -> int:
        """Return how many rows count as trained without being drawn, if a step lacks `missing` of its declared rows.

        `drop_last` or rounding makes an epoch fall short by about one step, and the run must not take more steps for
        that. A larger shortfall means that the job's `batch_size` is too high, and would skip the user's data.
        """
        if self.sizer.batch_share < 1:
            return 0  # divided steps do not fit an epoch evenly, so the loader's last one may be short by any amount
        self._largest_step = max(self._largest_step, drawn)
        allowed = min(missing, self._largest_step + 1 - self._skipped)  # a fractional batch rounds up by one row
        self._skipped += allowed
        self.is_miscounted |= allowed < missing
        return allowed
