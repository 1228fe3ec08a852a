"""A learner's part of shared epochs: which assigned rows its loader has drawn, and which it has trained on. No I/O.

A loader draws rows ahead of the steps that train on them, so drawn rows wait in a queue, and each optimizer step
completes the oldest ones. A loop that draws no rows completes positions straight from its assignment, so that it counts
toward the run's progress in the same way.

The assignment changes only at step boundaries. All ranks of a mesh therefore draw the same positions.
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Iterable
from typing import Any, NamedTuple

from ...common.epochs import (
    REPORTED_RANGES,
    Job,
    JobState,
    Range,
    joined,
    round_up,
    size_of,
    split,
    whole_micro_batches,
    without,
)
from ...common.net.messages import SyncerHeartbeat, Who
from .timing import Progress

SMOOTHING_STEPS = 20
"""Time constant, in this learner's steps, with which its learning rate adapts to a new number of learners."""
MAX_PREFETCH_STEPS = 256
"""If a loader is more steps ahead of training than this, the script's `steps_per_epoch` is reported as wrong."""
MAX_LEFT_OVER = 0.75
"""The ratio of still queued to trained rows at the end of an epoch above which `steps_per_epoch` must be wrong.
Ignoring gradient accumulation gives at least 1, while the steps that a gradient scaler skips give far less."""
ACCUMULATION_TOLERANCE = 0.75
"""A learner keeps its number of micro-batches until its share differs by this many, since measured speeds fluctuate."""
Drawn = deque[int | None]
"""Positions of the rows that a loader has read but no step has trained on. None is a row that was not assigned."""


class Assignment(NamedTuple):
    """The dataset rows that the syncer has assigned to one learner, and all learners' progress through the epochs."""

    job: Job
    state: JobState
    speedup: float
    """The rows that all learners are assumed to train on for each row of this one; 0 if no rows are assigned to it."""
    ranges: tuple[Range, ...]
    share: float = 1.0
    """This learner's part of the global batch."""

    @classmethod
    def of(cls, heartbeat: SyncerHeartbeat, who: Who) -> Assignment | None:
        """Return the assignment of learner `who`, or None if the run does not share epochs."""
        if heartbeat.job is None or heartbeat.job_state is None:
            return None
        own = next((each for each in heartbeat.assignments if (each.name, each.incarnation) == who), None)
        if own is None:
            return cls(heartbeat.job, heartbeat.job_state, 0.0, ())
        # Never assume that the others are faster. After two steps of compiling, the syncer may believe that they are
        # fifty times as fast, and a few ordinary steps would then move this learner's schedule to its end for good.
        # A learner that really is slow loses nothing, because heartbeats bring it up to date during its steps.
        speedup = min(own.speedup, len(heartbeat.assignments))
        return cls(heartbeat.job, heartbeat.job_state, speedup, own.ranges, own.share)

    @classmethod
    def from_lists(cls, values: Any) -> Assignment:
        """Restore an assignment that has passed through msgpack."""
        job, state, speedup, ranges, share = values
        return cls(Job(*job), JobState(*state), speedup, tuple(joined(ranges)), share)


class RowQueue:
    """Tracks which of a learner's assigned rows the loader has drawn, and which have been trained on.

    Thread-safe, for loaders that prefetch.

    Attributes:
        epochs_per_step: The share of an epoch in the script's whole batch; 0 if it has not declared it.
        accumulation_steps: The number of micro-batches in that batch.
        mean_accumulation: Their mean number, which is lower if each epoch ends with a short step.
        assignment: As of the last step boundary. None if the run does not share epochs.
        trained: The most recent ranges that this learner has trained on, for its heartbeats.
        is_miscounted: Whether the loader has drawn far more or fewer rows than `epochs_per_step` implies.
        order: A checksum of the script's first epoch of batches, if positions refer to those instead of rows; else 0.
    """

    def __init__(self) -> None:
        self.epochs_per_step = 0.0
        self.accumulation_steps = 1
        self.mean_accumulation = 1.0
        self.assignment: Assignment | None = None
        self.trained: tuple[Range, ...] = ()
        self.is_miscounted = False
        self.order = 0
        self._lock = threading.RLock()
        self._drawn: Drawn = deque()
        self._undrawn: list[Range] = []
        self._micro_batches: int | None = None
        """The number of micro-batches in the current step, once the script has asked for it."""
        self._is_step_sized = False
        self._full_steps = 0.0
        """The sum of `batch_share` over all steps."""
        self._step_rows: int | None = None
        """The exact number of drawn rows in the current step, if the sampler knows it."""
        self._largest_step = self._skipped = 0
        """`_largest_step` is the most rows that one step has trained on. It limits `_skipped`, the rows of this epoch
        that count as trained although the loader never read them, as with `drop_last`.
        """
        self._completed = 0
        """The number of rows that were drawn and trained on in the current pass over the loader."""
        self._estimate = 0.0
        """The highest estimate of the global step so far, which keeps the reported progress from going backward."""
        self._learners = 1.0
        """A moving average of the number of learners, so that the learning rate never jumps."""

    def assign(self, assignment: Assignment | None) -> None:
        """Replace the dataset rows that this learner is to train on. None means that the run does not assign rows."""
        with self._lock:
            if assignment != self.assignment:
                self.assignment = assignment
                self._undrawn = without(self._untrained(), _ranges_of(self._drawn))

    def new_iteration(self, *, follows_epoch: bool) -> Drawn:
        """Return the queue for a new iterator over the data. `follows_epoch`: the previous one was read to its end."""
        with self._lock:
            completed, self._completed, self._skipped = self._completed, 0, 0
            if not follows_epoch:
                return deque()
            # A loop that fetches one batch ahead begins the next epoch before it trains on the last batch.
            if len(self._drawn) <= 2 * self._batch:
                return self._drawn
            has_trained = completed > 0  # otherwise the script has only evaluated on these rows
            self.is_miscounted |= has_trained and len(self._drawn) > MAX_LEFT_OVER * completed
            return deque()

    def peek(self, drawn: Drawn) -> int | None:
        """Switch to the iterator whose queue is `drawn`, and return its next position; None if no row is left.

        The steps are assumed to train on the iterator that drew last. The rows of any other one are put back, since
        the script only used it to look at a batch, or to evaluate.
        """
        with self._lock:
            if drawn is not self._drawn:
                while drawn and self._is_trained(drawn[0]):  # a step ended while the other iterator was current
                    drawn.popleft()
                self._drawn, self._undrawn = drawn, without(self._untrained(), _ranges_of(drawn))
            return self._undrawn[0][0] if self._undrawn else None

    def draw(self, drawn: Drawn) -> int | None:
        """Like peek(), but also append the position to the iterator's queue."""
        with self._lock:
            if (position := self.peek(drawn)) is not None:
                _, stop = self._undrawn[0]
                self._undrawn[:1] = [(position + 1, stop)] if position + 1 < stop else []
            drawn.append(position)
            return position

    @property
    def divides_batch(self) -> bool:
        """Whether this learner may be asked to take fewer micro-batches per step than its script does alone."""
        return self.assignment is not None and min(self.assignment.job.accumulation_steps, self.accumulation_steps) > 1

    @property
    def batch_share(self) -> float:
        """The part of the script's mean batch in the current step."""
        return min(1.0, self._micro_batches / self.mean_accumulation) if self._micro_batches else 1.0

    def size_step(self, batch_index: int) -> int:
        """Return the number of micro-batches in the current step. See Session.accumulation_steps()."""
        with self._lock:
            current = self._micro_batches or self.accumulation_steps
            if self.assignment is None or self._is_step_sized or not self.divides_batch:
                return current
            share = self.assignment.share
            is_alone = share == 1
            has_assignment = self.assignment.speedup > 0
            exact = self.accumulation_steps if is_alone else share * self.mean_accumulation
            if has_assignment and abs(exact - current) > ACCUMULATION_TOLERANCE:
                # The new size must divide the index. From 15 toward 32, index 60 allows 30, so no long wait is needed.
                wanted = whole_micro_batches(exact)
                nearest_first = range(wanted, current, 1 if wanted < current else -1)
                current = next((size for size in nearest_first if batch_index % size == 0), current)
            # A loop that has resumed in mid-epoch may start at an index that suits neither number.
            self._micro_batches = math.gcd(current, batch_index)
            self._is_step_sized = True
            return self._micro_batches

    def add_step_rows(self, count: int) -> None:
        """Declare that the current step completes `count` more drawn rows, in place of the mean number per step."""
        with self._lock:
            self._step_rows = (self._step_rows or 0) + count

    def count_step(self) -> None:
        """Mark the rows of one optimizer step as trained."""
        with self._lock:
            steps_before = self._full_steps
            self._is_step_sized = False
            self._full_steps += self.batch_share
            if self.assignment is None:
                return
            self._learners += (self.assignment.state.learners - self._learners) / SMOOTHING_STEPS
            count = round_up(self._full_steps * self._batch) - round_up(steps_before * self._batch)
            if self._step_rows is not None:
                count = min(self._step_rows, len(self._drawn))
                self._step_rows = None
            drawn = [self._drawn.popleft() for _ in range(min(count, len(self._drawn)))]
            self._completed += len(drawn)
            missing = self._skip(count - len(drawn), len(drawn)) if drawn else count
            self.is_miscounted |= len(self._drawn) > MAX_PREFETCH_STEPS * self._batch
            undrawn, self._undrawn = split(self._undrawn, missing)
            self.trained = tuple(joined([*self.trained, *_ranges_of(drawn), *undrawn])[-REPORTED_RANGES:])

    def _skip(self, missing: int, drawn: int) -> int:
        """Return how many rows count as trained without being drawn, if a step lacks `missing` of its declared rows.

        `drop_last` or rounding makes an epoch fall short by about one step, and the run must not take more steps for
        that. A larger shortfall means that `steps_per_epoch` is too low, and would skip the user's data.
        """
        if self.batch_share < 1:
            return 0  # divided steps do not fit an epoch evenly, so the loader's last one may be short by any amount
        self._largest_step = max(self._largest_step, drawn)
        allowed = min(missing, self._largest_step + 1 - self._skipped)  # a fractional batch rounds up by one row
        self._skipped += allowed
        self.is_miscounted |= allowed < missing
        return allowed

    @property
    def is_exhausted(self) -> bool:
        """Whether this learner has nothing left to train on: its rows are done, and all others have been assigned."""
        with self._lock:
            if self.assignment is None or not self.assignment.speedup:
                return False
            return not (self.assignment.state.unassigned or self._untrained())

    def refine(self, announced: Progress) -> Progress:
        """Advance `announced` by the rows that the syncer has not counted yet, assuming that all learners kept pace."""
        with self._lock:
            if self.assignment is None or not announced.steps:
                return announced
            job, state, speedup, ranges, _ = self.assignment
            uncounted = size_of(ranges) - size_of(self._untrained())
            steps = min(job.steps_in(state.done + int(speedup * uncounted / state.epoch_factor)), job.steps - 1)
            self._estimate = max(self._estimate, announced.exact, steps * announced.steps / job.steps)
            return Progress(
                self._estimate, announced.steps, self._learners, announced.due, job.start_fraction, job.start_delay
            )

    @property
    def _batch(self) -> float:
        return self.assignment.job.batch(self.epochs_per_step) if self.assignment else 0.0

    def _is_trained(self, position: int | None) -> bool:
        return position is not None and any(start <= position < stop for start, stop in self.trained)

    def _untrained(self) -> list[Range]:
        return without(self.assignment.ranges, self.trained) if self.assignment else []


def _ranges_of(positions: Iterable[int | None]) -> list[Range]:
    return joined((position, position + 1) for position in positions if position is not None)
