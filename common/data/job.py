"""The job: what a script would do if it ran alone."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from numbers import Integral, Real
from typing import Any

from ..config import MAX_ACCUMULATION_STEPS, MAX_DATASET_SIZE, MAX_STEPS
from ..errors import SettingError


@dataclass(frozen=True, kw_only=True)
class Job:
    """Describes the training that a script does when it runs alone. Pass it to join().

    The learners of a run share the job, so that more of them finish it sooner (see docs/train/run-length.md). They
    keep its steps, and divide the micro-batches of each step or, if those are too few, their rows.

    Args:
        steps: The number of optimizer steps.
        epochs: The number of passes over the dataset, if the script's length is given in those. It needs `steps`, or
            else `dataset_size` and `batch_size`.
        dataset_size: The rows in one epoch: those of the training set, unless a sampler draws more or fewer. The run
            needs it, with `batch_size`, to divide a map-style dataset. Sites with private data are weighted by it.
        batch_size: The rows in one optimizer step, over all of the script's ranks and micro-batches. Without it, the
            learners cannot divide the rows of a micro-batch. For a stream of ready-made batches, it may be in tokens.
        accumulation: The micro-batches in one optimizer step. The loop must take their actual number from
            Session.steps() or Session.accumulation_steps(), because learners divide them.
        divide_accumulation: Whether a learner may get fewer micro-batches per step. join_epochs() passes False, so
            that only their rows are divided.
        divide_rows: Whether a learner may get micro-batches with fewer rows than the loader's `batch_size`. Pass False
            if the script needs whole batches for a reason that the run cannot detect (`diloco docs compatibility`).
        start: If the model was loaded from a checkpoint of this job: the `session.progress.state_dict()` that was saved
            with it, or else the completed fraction, from 0 to 1. A new run that takes this learner's weights trains
            only the rest. A run that has a model keeps its own progress.

    Raises:
        SettingError: An argument is out of range.

    Examples:
        ```python
        Job(epochs=3, dataset_size=len(dataset), batch_size=32)
        Job(steps=20_000, accumulation=8, start=checkpoint["progress"])
        ```
    """

    steps: int | None = None
    epochs: float | None = None
    dataset_size: int | None = None
    batch_size: float | None = None
    accumulation: int = 1
    divide_accumulation: bool = True
    divide_rows: bool = True
    start: Mapping[str, float] | float = 0.0

    def __post_init__(self) -> None:
        limits = {
            "steps": MAX_STEPS,
            "epochs": MAX_STEPS,
            "dataset_size": MAX_DATASET_SIZE,
            "batch_size": MAX_DATASET_SIZE,
        }
        for name, limit in limits.items():
            value = getattr(self, name)
            if value is not None and not (isinstance(value, Real) and 0 < float(value) <= limit):
                raise SettingError(
                    f"the job's {name} must be a number above 0 and at most 2^{limit.bit_length() - 1}, not {value!r}; "
                    "omit it if it is unknown"
                )
        if not (isinstance(self.accumulation, Integral) and 1 <= self.accumulation <= MAX_ACCUMULATION_STEPS):
            raise SettingError(
                f"the job's accumulation must be a whole number from 1 to 2^32, not {self.accumulation!r}"
            )
        if not all(
            isinstance(each, Real) and 0 <= float(each) <= 1 for each in (self.start_fraction, self.start_delay)
        ):
            raise SettingError(
                f"the job's start must be a saved session.progress.state_dict(), or a number from 0 to 1, not "
                f"{self.start!r}; divide the checkpoint's step by the script's number of steps"
            )
        # The run compares these between learners, and NumPy's numbers cannot be sent.
        kinds: dict[str, Callable[[Any], int]] = {
            "steps": math.ceil,
            "dataset_size": math.ceil,
            "accumulation": int,
            "divide_rows": bool,
        }
        for name, kind in kinds.items():
            if (value := getattr(self, name)) is not None:
                object.__setattr__(self, name, kind(value))

    @property
    def start_fraction(self) -> float:
        """The part of the job that the checkpoint has completed, from 0 to 1."""
        return self.start.get("fraction", math.nan) if isinstance(self.start, Mapping) else self.start

    @property
    def start_delay(self) -> float:
        """By how much the run that saved the checkpoint had delayed the learning rate's decay."""
        return self.start.get("delay", 0.0) if isinstance(self.start, Mapping) else 0.0

    @property
    def steps_per_epoch(self) -> int:
        """The optimizer steps in one epoch, including a short last one; 0 if unknown."""
        if not (self.dataset_size and self.batch_size):
            return 0
        return round_up(min(self.dataset_size / self.batch_size, MAX_DATASET_SIZE))  # a tiny batch can overflow

    @property
    def total_steps(self) -> int:
        """The job's length in optimizer steps; 0 if unknown."""
        return self.steps or min(round_up((self.epochs or 0) * self.steps_per_epoch), MAX_STEPS)

    @property
    def epochs_per_step(self) -> float:
        """The part of an epoch in one optimizer step; 0 if unknown."""
        if self.epochs and self.total_steps:
            return float(self.epochs / self.total_steps)
        return 1 / self.steps_per_epoch if self.steps_per_epoch else 0.0


def epoch_positions(dataset_size: int, epochs_per_step: float) -> int:
    """Return the number of positions in one epoch of a dataset, or 0 if an argument is unknown.

    There is one for each row, unless the steps outnumber the rows, as with GRPO. Each step must complete at least one.
    """
    rows_per_step = dataset_size * epochs_per_step
    if rows_per_step * MAX_STEPS < 1:
        return 0
    return min(dataset_size * round_up(1 / rows_per_step), MAX_DATASET_SIZE)


def round_up(value: float) -> int:
    """Like math.ceil, but a product that exceeds a whole number only by a rounding error is not rounded up."""
    return round(value) if math.isclose(value, round(value), rel_tol=1e-12) else math.ceil(value)
