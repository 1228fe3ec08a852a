"""Decides how large a learner's steps are: how many micro-batches each has, and how many rows each of those. No I/O.

The syncer gives each learner a fraction of the script's batch. For a script with 4 micro-batches of 32 rows:

    learners   fraction   micro-batches   rows in each
    1          1          4               32
    2          1/2        2               32
    8          1/8        1               16

The fraction changes only between steps, so all ranks of a learner get the same sizes.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean

from torch import nn

from ...common.data.plan import MIN_BATCH_NORM_ROWS, JobShare, LimitReason, RowLimit, SharedJob, whole_micro_batches

ACCUMULATION_TOLERANCE = 0.75
"""A learner keeps its number of micro-batches until its share differs by this many, since measured speeds fluctuate."""
ROWS_TOLERANCE = 1.08
"""A learner keeps its number of rows until another one is closer to its share by this factor. Each new batch size may
make torch.compile or cuDNN's autotuner run again."""


class BatchSizer:
    """Turns a learner's fraction of the batch into sizes, and tracks how much of the batch the current step has.

    Attributes:
        accumulation: The micro-batches in a step of the script alone.
        mean_accumulation: Their mean over an epoch, which is lower if each epoch ends with a short step.
        batch_norms: The model's batch norm layers.
        row_scale: Multiplies the rows of the learner's share, to keep a fast learner within the script's steps.
        undivided_reason: Why the loader keeps its batches whole, if allow_rows() is never called.
    """

    def __init__(self, accumulation: int = 1) -> None:
        self.accumulation = accumulation
        self.mean_accumulation: float = accumulation
        self.batch_norms: Sequence[nn.Module] = ()
        self.row_scale = 1.0
        self.undivided_reason: LimitReason = "script"
        self._job: SharedJob | None = None
        self._share: JobShare | None = None
        self._micro_batches: int | None = None
        """The number of micro-batches in the current step, once the script has asked for it."""
        self._is_step_sized = False
        self._allowed_rows: Sequence[int] = ()
        """The sizes that the loader can give a micro-batch, in ascending order. The last one is the script's own."""
        self._mean_rows = 0.0
        self._rows = 0
        self._are_norms_frozen = False
        """Whether all batch norm layers were in evaluation mode in the last step. That is unknown before the first."""
        self._step_rows: list[int | None] = []
        """The rows in each micro-batch of the current step; None for one that is the script's own."""
        self._untried_rows: set[int] = set()
        self._tried_rows: set[int] = set()

    def follow(self, job: SharedJob | None, share: JobShare | None) -> None:
        """Use this share for the next steps. `job` is None if the learners do not share one."""
        self._job = job
        self._share = share

    # --- micro-batches -----------------------------------------------------------------------------------------------
    @property
    def divides_accumulation(self) -> bool:
        """Whether this learner may be asked to take fewer micro-batches per step than its script does alone."""
        return self._job is not None and min(self._job.accumulation, self.accumulation) > 1

    def micro_batches(self, batch_index: int) -> int:
        """Return the number of micro-batches in the current step. See Session.accumulation_steps()."""
        current = self._micro_batches or self.accumulation
        if self._is_step_sized or not self.divides_accumulation:
            return current
        if self._share is not None:
            exact = self._exact_micro_batches(self._share)
            if abs(exact - current) > ACCUMULATION_TOLERANCE:
                # The new size must divide the index. From 15 toward 32, index 60 allows 30, so the wait is short.
                wanted = whole_micro_batches(exact)
                nearest_first = range(wanted, current, 1 if wanted < current else -1)
                current = next((size for size in nearest_first if batch_index % size == 0), current)
        # A loop that has resumed in mid-epoch may start at an index that suits neither number.
        self._micro_batches = math.gcd(current, batch_index)
        self._is_step_sized = True
        return self._micro_batches

    def _exact_micro_batches(self, share: JobShare) -> float:
        is_alone = share.batch_fraction == 1
        return self.accumulation if is_alone else share.batch_fraction * self.mean_accumulation

    # --- rows --------------------------------------------------------------------------------------------------------
    @property
    def may_divide_rows(self) -> bool:
        """Whether the run's job allows micro-batches with fewer rows than the script's."""
        return self._job is not None and self._job.row_limit.fraction < 1

    @property
    def divides_rows(self) -> bool:
        """Whether this learner's current share is less than one of the script's micro-batches."""
        return self._share is not None and self._share.divides_rows and self._exact_micro_batches(self._share) < 1

    def allow_rows(self, sizes: Sequence[int], mean_rows: float) -> None:
        """Declare the sizes that the loader can give a micro-batch, in rows per rank.

        Args:
            sizes: In ascending order, ending with the script's own size.
            mean_rows: The mean size of the script's micro-batches, which is lower if each epoch ends with a short one.
        """
        self._allowed_rows = sizes
        self._mean_rows = mean_rows
        self._rows = sizes[-1]

    @property
    def row_limit(self) -> RowLimit:
        """The smallest micro-batch that this learner can train on, given its loader and its model."""
        if not self._allowed_rows:
            return RowLimit(reason=self.undivided_reason)
        fewest = self._usable_rows()[0]
        return RowLimit(fraction=fewest / self._allowed_rows[-1], reason="batch_norm" if fewest > 1 else "rows")

    def _usable_rows(self) -> list[int]:
        needs_statistics = bool(self.batch_norms) and not self._are_norms_frozen
        fewest = min(MIN_BATCH_NORM_ROWS, self._allowed_rows[-1]) if needs_statistics else 1
        return [rows for rows in self._allowed_rows if rows >= fewest]

    def next_rows(self) -> int:
        """Return the rows per rank for the next micro-batch that the loader reads. Call allow_rows() first."""
        whole = self._allowed_rows[-1]
        if self._share is None:  # as during a restart of the syncer
            return self._rows
        if not self.divides_rows:
            self._rows = whole
            return whole
        fraction = self._exact_micro_batches(self._share)

        def error(rows: int) -> float:
            return abs(math.log(rows / max(1.0, self.row_scale * fraction * self._mean_rows)))

        usable = self._usable_rows()
        best = min(usable, key=error)
        is_close_enough = self._rows in usable and error(self._rows) <= error(best) + math.log(ROWS_TOLERANCE)
        if not is_close_enough:
            self._rows = best
        if self._rows != whole and self._rows not in self._tried_rows:
            self._untried_rows.add(self._rows)
        return self._rows

    @property
    def untried_rows(self) -> int | None:
        """A reduced size that the loader has been given, but that no step has completed with yet."""
        return min(self._untried_rows, default=None)

    # --- the current step --------------------------------------------------------------------------------------------
    def count_micro_batch(self, rows: int | None) -> None:
        """Record that the current step trains on a micro-batch of this many rows, or on a whole one if None."""
        self._step_rows.append(rows)

    @property
    def has_divided_rows(self) -> bool:
        """Whether a micro-batch of the current step is smaller than the script's."""
        return any(rows is not None for rows in self._step_rows)

    @property
    def batch_share(self) -> float:
        """The fraction of the script's mean batch that the current step trains on."""
        of_micro_batches = min(1.0, self._micro_batches / self.mean_accumulation) if self._micro_batches else 1.0
        if not self.has_divided_rows:
            return of_micro_batches
        of_rows = fmean(1.0 if rows is None else min(1.0, rows / self._mean_rows) for rows in self._step_rows)
        return of_micro_batches * of_rows

    @property
    def min_batch_share(self) -> float:
        """The smallest `batch_share` that the script's loop has shown it can take under the current share."""
        of_micro_batches = 1 / self.accumulation if self._micro_batches else 1.0
        divides_rows = self._share is not None and self._share.divides_rows
        return of_micro_batches * (self.row_limit.fraction if divides_rows else 1.0)

    @property
    def assigned_share(self) -> float:
        """The fraction of the script's batch that the run has assigned, or the nearest that this learner can take."""
        return max(self._share.batch_fraction, self.min_batch_share) if self._share else 1.0

    def end_step(self) -> None:
        """Begin the next step."""
        self._is_step_sized = False
        self._are_norms_frozen = not any(layer.training for layer in self.batch_norms)
        if self.has_divided_rows:
            self._tried_rows.update(rows for rows in self._step_rows if rows is not None)
            self._untried_rows -= self._tried_rows
        self._step_rows = []
