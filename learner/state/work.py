"""Tracks what the syncer has assigned to this learner, and how much of it the optimizer steps have done. No I/O.

An assignment has a *share* of the job (the training that the script would do alone), which sets the learner's batch
size, and a *lease*: the ranges of positions to read next. A *position* is an index into the shuffled dataset that keeps
counting across epochs. It is *drawn* when the loader reads it, and *trained* once a step has used it.

Example: the script's batch has 32 rows, and this learner has half of it, and a lease of the positions 100 to 163. Its
loader prefetches three batches of 16, and so draws 100 to 147. The first step counts as half a *full step*, and marks
100 to 115 as trained. The next heartbeat reports only those, so if the learner then dies, others get the rest.

The share, and the lease of a map-style dataset, change only between steps. All ranks of a learner therefore take the
same number of micro-batches, and draw the same positions.
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from ...common.data.corpus import DataReport, Lease
from ...common.data.job import Job, epoch_positions, round_up
from ...common.data.plan import Finding, JobShare, JobState, SharedJob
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
"""If an epoch ends with more untrained draws than this per trained row, the job's `batch_size` is reported as wrong.
Leaving out gradient accumulation gives at least 1, while the steps that a gradient scaler skips give far less."""


class AssignmentSnapshot(NamedTuple):
    """One learner's assignment, from a syncer's heartbeat. `job`, `state` and `share` need a shared job."""

    job: SharedJob | None = None
    state: JobState | None = None
    share: JobShare | None = None
    lease: Lease | None = None
    learners: int = 0
    """The number of learners that have a share of the job."""
    is_first: bool = False
    """Whether this learner is the first of them."""

    @classmethod
    def of(cls, heartbeat: SyncerHeartbeat, who: Who) -> AssignmentSnapshot:
        """Extract the assignment of the learner `who` from a heartbeat, which has those of all learners."""
        assignments = heartbeat.assignments
        own = next((assignment for assignment in assignments if (assignment.name, assignment.incarnation) == who), None)
        job, state = (heartbeat.job, heartbeat.job_state) if heartbeat.job and heartbeat.job_state else (None, None)
        if own is None:
            return cls(job, state)
        share = own.share if job else None
        sharing = [assignment for assignment in assignments if assignment.share is not None]
        if share is not None:
            # refine() multiplies this learner's steps by `speedup`, and never goes back. After two slow steps of
            # compiling, `speedup` may be 50, and a few ordinary steps would then end the learning rate schedule. The
            # cap does not harm a learner that really is slow, because heartbeats update its progress during its steps.
            share = share.replace(speedup=min(share.speedup, len(sharing)))
        return cls(job, state, share, own.lease, len(sharing), sharing[:1] == [own])


class AssignedWork:
    """Applies a learner's assignment, and records what its steps have trained on. Thread-safe, for prefetching loaders.

    Samplers call new_iteration() and draw(). After each optimizer step, the mailbox calls assign() and count_step().

    Attributes:
        job: What this learner's script would do alone.
        sizer: Turns the share into a number of micro-batches, and of rows in each.
        row_queue: The leased, drawn and trained positions of a map-style dataset.
        shard_queues: The same for shards or a stream: one queue for each loader worker of this rank, or just one.
        report: What this learner has read, for its heartbeats; None as long as the script chooses its own rows.
        is_miscounted: Whether the loader has drawn far more or fewer rows than the job's `batch_size` implies.
        finding: Why the script needs whole batches, for the heartbeats; None unless that has been found.
    """

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.job = Job()
        self.sizer = BatchSizer()
        self.assignment = AssignmentSnapshot()
        self.row_queue = RowQueue()
        self.shard_queues: Sequence[RowQueue] = ()
        self.report: DataReport | None = None
        self.is_miscounted = False
        self.finding: Finding | None = None
        self._full_steps = 0.0
        """The steps so far, each weighted by its fraction of the script's batch."""
        self._step_rows: int | None = None
        """The exact number of positions that the current step trains on, if the sampler has declared it."""
        self._max_step_rows = 0
        self._skipped_rows = 0
        """The rows of this epoch that count as trained although the loader never read them, as with `drop_last`."""
        self._epoch_rows = 0
        """The number of rows that were drawn and trained on in the current pass over the loader."""
        self._global_step = 0.0
        """The highest estimate of the global step so far, which keeps the reported progress from going backward."""
        self._smoothed_learners = 1.0
        """A moving average of `JobState.learners`, so that the learning rate does not jump when a learner joins."""

    def declare(self, job: Job) -> None:
        self.job = job
        self.sizer = BatchSizer(job.accumulation)

    def assign(self, assignment: AssignmentSnapshot) -> None:
        """Apply a new share and lease between steps. learner/data/reader.py applies the leases of shards instead."""
        with self.lock:
            self.assignment = assignment
            self.sizer.follow(assignment.job, assignment.share)
            lease = assignment.lease
            self.row_queue.assign(lease.ranges[0] if lease and lease.corpus.is_map_style and lease.ranges else ())

    @property
    def has_peers(self) -> bool:
        """Whether other learners are working on the same job."""
        return self.assignment.share is not None and self.assignment.share.speedup > 1

    # --- progress ----------------------------------------------------------------------------------------------------
    def count_step(self) -> None:
        """Count one optimizer step, and mark its rows as trained."""
        with self.lock:
            steps_before = self._full_steps
            self._full_steps += self.sizer.batch_share
            if self.assignment.state is not None:
                self._smoothed_learners += (self.assignment.state.learners - self._smoothed_learners) / SMOOTHING_STEPS
            for queue in self.shard_queues:
                queue.complete(len(queue.drawn))
            if self.reads_map_style:
                rows_before = round_up(steps_before * self.step_work)
                self._complete_rows(round_up(self._full_steps * self.step_work) - rows_before)
                self.report = DataReport(self.row_queue.trained)
            elif self.report is not None and self.report.drawn:
                # The report covers all ranks. Update it here, since they may not exchange another after the last step.
                trained = tuple(joined(sorted([*self.report.trained, *self.report.drawn])))
                self.report = self.report.replace(trained=trained, drawn=())
            self.sizer.end_step()

    @property
    def step_work(self) -> float:
        """The work in one full step: in positions, or in the unit of `SharedJob.total` if the job is shared."""
        if (shared := self.assignment.job) is not None:
            return shared.step_work(shared.epochs_per_step(self.job))
        return self.epoch_positions * min(self.job.epochs_per_step, 1.0)

    @property
    def is_exhausted(self) -> bool:
        """Whether this learner has done its part of the shared job, and the others have all that is left."""
        with self.lock:
            share = self.assignment.share
            lease = self.assignment.lease
            if share is None:
                return False
            if self.reads_map_style:
                return lease is not None and lease.is_last and not self.row_queue.untrained
            return self._full_steps >= share.last_step - 1e-6

    def refine(self, announced: Progress) -> Progress:
        """Return the run's progress, including an estimate of the work that the syncer has not counted yet.

        That keeps the learning rate moving between heartbeats. The others are assumed to keep pace: with a `speedup` of
        2, each row of this learner counts twice. The estimate never decreases, and stops short of the job's last step.
        Without a shared job, the result is `announced`.
        """
        with self.lock:
            job, state, share, *_ = self.assignment
            if job is None or state is None or not announced.steps:
                return announced
            if share is None:
                uncounted = 0.0
            elif self.reads_map_style:
                rows = size_of(self.row_queue.lease) - size_of(self.row_queue.untrained)
                uncounted = math.floor(share.speedup * rows / state.epoch_factor)
            else:
                own_steps = max(0.0, self._full_steps - share.counted_steps)
                uncounted = share.speedup * own_steps * self.step_work / state.epoch_factor
            steps = min(job.steps_in(state.done + uncounted), job.steps - 1)
            self._global_step = max(self._global_step, announced.exact, steps * announced.steps / job.steps)
            return Progress(
                self._global_step,
                announced.steps,
                self._smoothed_learners,
                announced.due,
                job.start_fraction,
                job.start_delay,
            )

    # --- map-style datasets ------------------------------------------------------------------------------------------
    @property
    def epoch_positions(self) -> int:
        """The positions in an epoch of this learner's dataset, or 0 if the run cannot lease them."""
        size = epoch_positions(self.job.dataset_size or 0, self.job.epochs_per_step)
        if size and (shared := self.assignment.job) is not None:
            return shared.epoch_positions if shared.dataset_size == self.job.dataset_size else 0
        return size

    @property
    def reads_map_style(self) -> bool:
        """Whether a sampler has begun to draw leased positions of a map-style dataset."""
        return self.report is not None and self.report.corpus is None

    def new_iteration(self, *, follows_epoch: bool) -> Drawn:
        """Begin a pass over the loader, and return the queue that its iterator passes to draw().

        Each iterator has its own queue, so that rows that a script only peeks at, or evaluates on, are drawn again.
        `follows_epoch` says that the previous iterator was read to its end, so its last draws may carry over.
        """
        with self.lock:
            self.report = self.report or DataReport()
            completed = self._epoch_rows
            self._epoch_rows = self._skipped_rows = 0
            if not follows_epoch:
                return deque()
            # A loop that fetches one batch ahead begins the next epoch before it trains on the last batch.
            if len(self.row_queue.drawn) <= 2 * self.step_work:
                return self.row_queue.drawn
            has_trained = completed > 0  # otherwise the script has only evaluated on these rows
            self.is_miscounted |= has_trained and len(self.row_queue.drawn) > MAX_LEFT_OVER * completed
            return deque()

    def next_position(self, drawn: Drawn) -> int | None:
        """Make `drawn` the queue that steps train on, and peek at its next position; None if the lease is used up."""
        with self.lock:
            self.row_queue.switch_to(drawn)
            return self.row_queue.next_position

    def draw(self, drawn: Drawn) -> int | None:
        """Like next_position(), but also add the position to `drawn`."""
        with self.lock:
            position = self.next_position(drawn)
            self.row_queue.draw(None if position is None else (position, position + 1))
            return position

    def add_step_rows(self, count: int) -> None:
        """Declare that the current step completes `count` more drawn rows, in place of the mean number per step."""
        with self.lock:
            self._step_rows = (self._step_rows or 0) + count

    def complete_all_but(self, prefetched: int) -> None:
        """Declare that the current step completes all drawn positions, except for the newest `prefetched` ones."""
        with self.lock:
            self._step_rows = max(0, len(self.row_queue.drawn) - prefetched)

    def _complete_rows(self, mean_rows: int) -> None:
        """Mark the oldest draws as trained: as many as the sampler has declared for this step, or else `mean_rows`."""
        available = len(self.row_queue.drawn)
        rows = mean_rows if self._step_rows is None else min(self._step_rows, available)
        self._step_rows = None
        draws = min(rows, available)
        self._epoch_rows += draws
        # A step without any draws still counts in full, because a loop may train on batches that it has cached.
        self.row_queue.complete(draws, undrawn_rows=self._count_skipped_rows(rows - draws, draws) if draws else rows)
        self.is_miscounted |= len(self.row_queue.drawn) > MAX_PREFETCH_STEPS * self.step_work

    def _count_skipped_rows(self, missing: int, drawn: int) -> int:
        """Return how many rows count as trained without being drawn, if a step lacks `missing` of its declared rows.

        `drop_last` or rounding makes an epoch fall short by about one step, and the run must not take more steps for
        that. A larger shortfall means that the job's `batch_size` is too high, and would skip the user's data.
        """
        if self.sizer.batch_share < 1:
            return 0  # divided steps do not fit an epoch evenly, so the loader's last one may be short by any amount
        self._max_step_rows = max(self._max_step_rows, drawn)
        allowed = min(missing, self._max_step_rows + 1 - self._skipped_rows)  # a fractional batch rounds up by one row
        self._skipped_rows += allowed
        self.is_miscounted |= allowed < missing
        return allowed
