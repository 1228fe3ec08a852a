"""Makes a DataLoader yield smaller batches than its script's, so that learners can divide the rows of each step.

The rows are always divided before the collator sees them, because only it knows what a batch looks like:

* For a map-style dataset, `DividedBatchSampler` gives the loader fewer indices at a time.
* A stream is still read in the script's batches, which keeps its order and its positions the same on all learners.
  `PieceCollator` then collates each batch in nearly equal pieces, and the learner takes one piece per step.

A loader reads ahead of the steps, so each iteration keeps the sizes of its batches until a step has trained on them.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from copy import copy
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.utils.data import DataLoader, default_collate

from ...common.data.job import Job
from ...common.data.plan import MIN_BATCH_NORM_ROWS, RowLimit
from ..checks.batch_check import BatchCheck
from ..state.row_queue import Drawn
from ..state.work import AssignedWork
from .loaders import copy_batch

SMALL_SIZES = 8
"""Batches above this size get an even number of rows, which mixup and similar augmentations need."""

DrawBatch = Callable[[Drawn, int], tuple[list[Any], int]]
"""Draws a batch of this many rows per rank. Returns this rank's indices, and the number of positions that it took."""


def batch_norms_of(model: nn.Module) -> list[nn.Module]:
    return [module for module in model.modules() if isinstance(module, _BatchNorm)]


def row_limit_of(job: Job, model: nn.Module, ranks: int) -> RowLimit:
    """Return how far the micro-batches of a script can probably be divided, before its loader is known."""
    if not job.divide_rows:
        return RowLimit(reason="script")
    if job.batch_size is None:
        return RowLimit(reason="batch_size")
    rows = max(1, round(job.batch_size / job.accumulation / ranks))
    norms = batch_norms_of(model)
    # A pretrained model is loaded in evaluation mode, which says nothing about how it is going to be trained.
    is_training = any(module.training for module in model.modules() if list(module.parameters(recurse=False)))
    are_norms_frozen = is_training and not any(layer.training for layer in norms)
    needs_statistics = bool(norms) and not are_norms_frozen
    fraction = min(1.0, (MIN_BATCH_NORM_ROWS if needs_statistics else 1) / rows)
    if job.accumulation > 1 and not job.divide_accumulation:
        return RowLimit(fraction=fraction, reason="accumulation")
    return RowLimit(fraction=fraction, reason="batch_norm" if needs_statistics else "rows")


class _Batch(NamedTuple):
    rows: int | None
    """Its rows per rank, or None if it is one of the script's own batches."""
    positions: int | None = None
    """The positions of a map-style dataset that it completes, or None if the loader's own sampler has drawn it."""


@dataclass
class _Iteration:
    """One pass of a loader."""

    untrained: deque[_Batch] = field(default_factory=deque)
    """The batches that it has read, but no step has trained on."""
    is_divided: bool = False
    """Whether any of its batches was smaller than the script's."""
    has_ended: bool = False
    whole_batches_due: int = 0
    """How many more of its batches must be whole, for the check of the script."""
    unstepped: int = 0
    """How many of the untrained batches the script has taken without a step. The check has seen those."""


class RowDivider:
    """Tracks the batches of the loader whose rows are being divided, and reports their sizes to the learner's steps.

    Args:
        work: The learner's progress, whose sizer chooses the sizes.
        check: Overrides them while it compares whole batches with smaller ones. None with --divide batch.
        reads_per_batch: The batches that this process reads for each one that it trains on. With Accelerate's
            dispatcher, the first rank reads those of all ranks.
    """

    def __init__(self, work: AssignedWork, check: BatchCheck | None, reads_per_batch: int = 1) -> None:
        self.work = work
        self.reads_per_batch = reads_per_batch
        self._check = check
        self._iteration = _Iteration()

    def new_iteration(self) -> _Iteration:
        due = 0 if self._check is None else self._check.whole_batches_due()
        return _Iteration(whole_batches_due=due * self.reads_per_batch)

    def next_rows(self, iteration: _Iteration, whole_rows: int) -> int:
        """Return the rows per rank of the next batch that an iteration reads. The script's has `whole_rows`."""
        stays_whole = self._check is not None and (iteration.whole_batches_due > 0 or self._check.needs_whole_batches)
        return whole_rows if stays_whole else self.work.sizer.next_rows()

    def note_read(self, iteration: _Iteration, batch: _Batch) -> None:
        # A script may also peek at its loader, or evaluate on it. The steps train on the iteration that was read last.
        self._iteration = iteration
        iteration.untrained.append(batch)
        iteration.is_divided |= batch.rows is not None
        iteration.whole_batches_due -= batch.rows is None

    @property
    def outlasts_length(self) -> bool:
        """Whether the current iteration has smaller batches, and so more of them than `len(loader)`."""
        return self._iteration.is_divided

    @property
    def is_exhausted(self) -> bool:
        """Whether steps have trained on all batches of the current iteration."""
        return self._iteration.has_ended and not self._iteration.untrained

    def count_trained(self, batches: int) -> None:
        """Record that the current step trains on this many more of the loader's batches."""
        untrained = self._iteration.untrained
        trained = [untrained.popleft() for _ in range(min(batches * self.reads_per_batch, len(untrained)))]
        for batch in trained:
            self.work.sizer.count_micro_batch(batch.rows)
        if self._check is not None:
            for batch in trained[self._iteration.unstepped :: self.reads_per_batch]:
                self._check.count_batch(is_whole=batch.rows is None)
        self._iteration.unstepped = 0
        if trained and trained[-1].positions is not None:
            self.work.complete_all_but(sum(batch.positions or 0 for batch in untrained))

    def note_unstepped(self, batches: int, *, ends_epoch: bool) -> None:
        """Record that the script has taken `batches` batches, which have not been counted, without a step."""
        untrained = self._iteration.untrained
        if self._check is not None and batches <= len(untrained):
            self._check.count_batch(is_whole=untrained[batches - 1].rows is None, ends_epoch=ends_epoch)
            self._iteration.unstepped = batches


# --- map-style datasets ----------------------------------------------------------------------------------------------
class DividedBatchSampler:
    """Replaces a loader's outermost batch sampler, and yields batches of the size that the learner currently has.

    As long as that size is the script's, the batches are those of the original. An iteration always has about the rows
    of one epoch, so it has more batches than `len()` if they are smaller. The original's attributes remain accessible.

    Args:
        original: A batch sampler that yields this rank's leased rows, and has a length.
        rows: The size of its batches.
        mean_rows: Their mean size, including the short last one.
        draw: Draws a batch of any size from the same lease.
        divider: Tracks the batches.
    """

    def __init__(self, original: Any, rows: int, mean_rows: float, draw: DrawBatch, divider: RowDivider) -> None:
        self._original = original
        self._rows = rows
        self._mean_rows = mean_rows
        self._draw = draw
        self._divider = divider
        smaller = [size for size in range(1, rows) if size <= SMALL_SIZES or size % 2 == 0]
        divider.work.sizer.allow_rows([*smaller, rows], mean_rows)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._original, name)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the original sampler instead, because a copy cannot share the leased positions."""
        return copy, (self._original,)

    def __len__(self) -> int:
        return len(self._original)

    def __iter__(self) -> Iterator[list[Any]]:
        work = self._divider.work
        iteration = self._divider.new_iteration()
        epoch_rows = len(self) * self._mean_rows
        rows_left = epoch_rows
        drawn: Drawn | None = None

        whole_batches = iter(self._original)
        while work.sizer.next_rows() == self._rows:
            indices = next(whole_batches, None)
            if indices is None:
                return
            drawn = work.row_queue.drawn
            rows_left -= len(indices)
            self._divider.note_read(iteration, _Batch(rows=None))
            yield indices

        # The original cannot change its size in mid-epoch, so the rest is drawn directly, even if it is whole again.
        if drawn is None:
            drawn = work.new_iteration(follows_epoch=False)
        while rows_left > 0:
            rows = self._divider.next_rows(iteration, self._rows)
            indices, positions = self._draw(drawn, min(rows, math.ceil(epoch_rows)))
            rows_left -= rows
            iteration.has_ended = rows_left <= 0
            self._divider.note_read(iteration, _Batch(None if rows == self._rows else rows, positions))
            yield indices


def replace_batch_sampler(loader: DataLoader[Any], sampler: DividedBatchSampler, cleanup: ExitStack) -> None:
    """Until `cleanup` closes, make `loader` use `sampler`."""
    # DataLoader forbids an ordinary assignment, and persistent workers would keep the sampler that they started with.
    cleanup.callback(vars(loader).update, batch_sampler=loader.batch_sampler, _iterator=None)
    vars(loader).update(batch_sampler=sampler, _iterator=None)


# --- streams ---------------------------------------------------------------------------------------------------------
class PieceCollator:
    """Wraps a loader's collator, and returns a list of [rows, batch] for the pieces of each of the script's batches.

    `rows` is None if the batch is left whole.

    Args:
        loader: The loader of a stream of rows.
    """

    def __init__(self, loader: DataLoader[Any]) -> None:
        self._collate = loader.collate_fn
        self._rows = loader.batch_size
        self.piece_rows = torch.tensor(loader.batch_size, dtype=torch.int64, device="cpu")
        """The largest size of the next pieces. It is a tensor, so that the loader's workers can share it."""
        if loader.num_workers:
            self.piece_rows.share_memory_()  # type: ignore[no-untyped-call]

    def __call__(self, rows: list[Any]) -> list[list[Any]]:
        size = int(self.piece_rows)
        if size == self._rows:
            return [[None, self._collate(rows)]]
        count = math.ceil(len(rows) / size)
        pieces = []
        for first, stop in pairwise(len(rows) * index // count for index in range(count + 1)):
            batch = self._collate(rows[first:stop])
            may_be_overwritten = self._collate is not default_collate  # by the next piece, if it refills a buffer
            pieces.append([stop - first, copy_batch(batch) if may_be_overwritten else batch])
        return pieces


class PieceReader:
    """Yields the pieces that a `PieceCollator` has made, one at a time.

    Args:
        collator: The loader's collator.
        rows: The size of the script's batches.
        divider: Tracks the batches.
        fewest: Returns the smallest of the numbers that the learner's ranks pass to it.
    """

    def __init__(self, collator: PieceCollator, rows: int, divider: RowDivider, fewest: Callable[[int], int]) -> None:
        self._collator = collator
        self._rows = rows
        self._divider = divider
        self._fewest = fewest
        self._pieces: deque[list[Any]] = deque()
        """The pieces that have been read but not yielded. They outlast an iteration, since the run counts them."""
        self._iteration = _Iteration()
        self._last_yielded: deque[list[Any]] = deque(maxlen=divider.reads_per_batch)
        """The pieces of the newest batch of an unfinished iteration."""
        sizes = sorted({math.ceil(rows / count) for count in range(1, rows + 1)})
        if divider.reads_per_batch > 1:  # Accelerate's dispatcher drops a row if the ranks' pieces are unequal
            sizes = [size for size in sizes if rows % size == 0]
        divider.work.sizer.allow_rows(sizes, rows)

    def read(self, read_epoch: Callable[[], Iterable[list[list[Any]]]], length: int | None) -> Iterator[Any]:
        """Yield the pieces of one epoch, which has `length` of the script's batches if that is known."""
        # Accelerate reads one batch ahead, and discards it if the Trainer ends an epoch early.
        for _ in range(min(len(self._iteration.untrained), len(self._last_yielded))):
            rows, batch = self._last_yielded.pop()
            self._pieces.appendleft([rows, copy_batch(batch)])  # the next read may refill its buffer
        self._last_yielded.clear()

        iteration = self._divider.new_iteration()
        self._resize(iteration)
        for number, pieces in enumerate(read_epoch(), 1):
            self._pieces += pieces
            # The ranks must take the same number of steps, but their last batches may differ in length, and their
            # workers notice a new size at different times.
            count = self._fewest(len(self._pieces))
            for index in range(1, count + 1):
                rows, batch = self._pieces.popleft()
                self._iteration = iteration  # the script may have peeked at its loader in between
                self._last_yielded.append([rows, batch])
                iteration.has_ended = number == length and index == count
                self._divider.note_read(iteration, _Batch(rows))
                yield batch
            self._resize(iteration)
        self._last_yielded.clear()  # a step that spans two epochs has yet to count them

    def _resize(self, iteration: _Iteration) -> None:
        self._collator.piece_rows.fill_(self._divider.next_rows(iteration, self._rows))
