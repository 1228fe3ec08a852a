"""Epochs over shared data, as one sequence of rows that the learners work through together (docs/train/run-length.md).

The rows of all epochs are numbered consecutively. With 1,000 rows, *position* 2,005 is the sixth row in the shuffled
order of the third epoch. The syncer assigns ranges of positions to the learners (syncer/rounds/shared_epochs.py), which
report the ranges that they have trained on (learner/state/row_queue.py).

Each of M learners trains on 1 / M of the rows, in smaller steps or in fewer. They divide the gradient
accumulation first, which keeps the script's global batch and schedule. The factor that is left is the *step divisor*,
for which extra passes and a later decay (learner/lr_scaling.py) compensate. For example, eight learners divide an
accumulation of 2 by two, and have a step divisor of four. If that leaves too few steps, they make more passes.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from .config import ENDLESS_STEPS, MAX_DATASET_SIZE, Compensation, ScriptLength

Range = tuple[int, int]
"""A half-open range [start, stop) of positions in the sequence of all epochs' rows."""
AHEAD_FRACTION = 0.05
"""A checkpoint may be ahead of the run by this part of the job without a warning, since learners estimate progress."""
ASSIGNED_RANGES = 8
REPORTED_RANGES = 32
"""Limits per heartbeat: the syncer assigns a learner up to ASSIGNED_RANGES ranges of rows, and a learner reports
the last REPORTED_RANGES ranges that it has trained on."""
NOMINAL_BATCH = 1024
"""The batch size that is assumed, to measure progress, if a script does not declare its number of rows."""
FREE_DIVISOR = 2
EPOCH_FACTOR_EXPONENT = 2 / 3
"""The script's epochs are multiplied by (step divisor / FREE_DIVISOR) ** EPOCH_FACTOR_EXPONENT. Up to FREE_DIVISOR,
none are added, because holding the peak learning rate is enough. The exponent is below 1, so that every added learner
still shortens the run. FREE_DIVISOR is also the most by which the rate's decay is sped up."""
MAX_LEARNERS = 8
"""Cap on the number of learners for which --compensation adds passes."""
SHORT_JOB_STEPS = 500
"""A job with a length in steps keeps all of them if it has up to this many, so only its batch can be divided. The
choice of the sync interval also treats such a run as short (syncer/rounds/interval.py)."""
FLOOR_FRACTION = 2 / 3
FLOOR_STEPS = 250
"""Each learner takes at least FLOOR_FRACTION of the script's steps, or FLOOR_STEPS if that is fewer. With half of its
120 steps, a LoRA job made only three quarters of its progress (docs/method/results.md#without-accumulation)."""
FLOOR_MAX_FACTOR = 2.4
FLOOR_MAX_PASSES = 4
"""Repeated rows can overfit, so the floor extends the epochs at most this many times, and to at most this many passes.
That is just enough for four learners and one epoch, or two learners and the Trainer's default of three."""
FEW_STEPS = 100
FEW_CYCLES = 5
"""A job gets a warning if those limits leave it FEW_STEPS steps per learner, or if it has fewer than FEW_CYCLES cycles.
Such jobs have ended worse than on one machine."""
SHORT_JOB_ADVICE = "compare the two, and see docs/train/run-length.md#short-jobs"
ENOUGH_FRACTION = 0.55
"""A learner that takes this fraction of its script's steps gets no warning about having too few."""
MOST_STEPS = 0.85
"""With this fraction of its script's steps, a learner hardly cuts the script's counters and schedule short."""


class Job(NamedTuple):
    """The epochs, rows and steps that the learners divide among themselves, before --compensation adds any."""

    rows: int
    """Rows in the dataset, or 0 if unknown. Row numbers then only measure progress, and select no data."""
    epochs: float
    total: int
    """Number of rows in all epochs together."""
    steps: int
    """Optimizer steps of the first learner's script when it runs alone."""
    accumulation_steps: int = 1
    """The micro-batches per step that the learners divide among themselves; 1 if each keeps its whole batch."""
    keeps_steps: bool = False
    """Whether the learners take `steps` steps however many they are, on more rows if necessary."""
    start_fraction: float = 0.0
    """The part of the job that a script's checkpoint had completed before the run began."""
    has_epochs: bool = True
    """False if the length of an epoch is unknown, as for a stream. The whole job then counts as one epoch."""
    global_batch_size: int = 0
    """The first learner's `ScriptLength.global_batch_size`."""
    start_delay: float = 0.0
    """By how much the schedule lagged `start_fraction` when the checkpoint was saved."""

    @classmethod
    def of(cls, length: ScriptLength, compensation: Compensation) -> Job | None:
        """Return the job that learners with this script share, or None if each takes all of its steps in full."""
        is_short = length.steps <= SHORT_JOB_STEPS
        accumulation_steps = length.accumulation_steps if compensation == "auto" else 1
        keeps_steps = is_short and not length.in_epochs
        can_end_sooner = accumulation_steps > 1 or not keeps_steps
        is_amount_of_data = length.in_epochs or (length.share_steps and compensation != "off")
        rows = length.dataset_size
        epochs = length.steps * length.epochs_per_step
        has_length = epochs > 0 or 0 < length.steps < ENDLESS_STEPS
        if not (length.shared_data and has_length and is_amount_of_data and can_end_sooner):
            return None
        total = round_up(epochs * rows)
        if not length.steps <= total <= MAX_DATASET_SIZE:  # the size is unknown, or is in a unit such as gigabytes
            rows = 0
            total = NOMINAL_BATCH * length.steps
        job = cls(rows, epochs, total, length.steps, accumulation_steps, keeps_steps)
        return job if epochs else job._replace(epochs=1.0, has_epochs=False, global_batch_size=length.global_batch_size)

    def epochs_per_step(self, length: ScriptLength) -> float:
        """Return the part of the job's epoch in one whole step of a learner's script, or 0 if it is unknown."""
        if self.has_epochs:
            return length.epochs_per_step
        relative_batch = length.global_batch_size / self.global_batch_size if self.global_batch_size else 0.0
        return relative_batch * self.epochs / self.steps

    def batch(self, epochs_per_step: float) -> float:
        """Return the mean rows in a script's whole batch, or in the first learner's if `epochs_per_step` is 0."""
        batch = self.total * epochs_per_step / self.epochs if epochs_per_step else self.total / self.steps
        return min(max(batch, 1.0), self.total)

    def steps_in(self, positions: int) -> int:
        """Convert a number of trained rows (`positions`) into completed optimizer steps of the job."""
        return positions * self.steps // self.total

    def epoch_factor(self, step_divisor: float, compensation: Compensation) -> float:
        """Return the factor by which to extend the epochs, if the steps would otherwise be divided by `step_divisor`.

        >>> [round(Job(8000, 1.0, 8000, 1000).epoch_factor(divisor, "auto"), 2) for divisor in (1, 2, 3, 4, 8, 16)]
        [1.0, 1.0, 1.31, 1.59, 2.52, 2.52]
        >>> [round(Job(800, 1.0, 800, 100).epoch_factor(divisor, "auto"), 2) for divisor in (1, 2, 3, 4, 8, 16)]
        [1.0, 1.33, 2.0, 2.4, 2.52, 2.52]
        """
        if self.keeps_steps:
            return max(1.0, step_divisor)
        if compensation == "off":
            return 1.0
        usual = math.pow(min(step_divisor, MAX_LEARNERS) / FREE_DIVISOR, EPOCH_FACTOR_EXPONENT)
        for_floor = step_divisor * min(FLOOR_FRACTION, FLOOR_STEPS / self.steps)
        floor_limit = min(FLOOR_MAX_FACTOR, FLOOR_MAX_PASSES / self.epochs)
        return max(1.0, usual, min(for_floor, floor_limit))

    def are_too_few(self, steps: int) -> bool:
        """Return whether this many steps per learner are likely to give a worse model than the script alone."""
        script_steps = (1 - self.start_fraction) * self.steps
        return steps <= FEW_STEPS and steps < ENOUGH_FRACTION * script_steps

    def step_divisor(self, learners: int) -> float:
        """Return the global batch of this many equally fast learners, as a multiple of the script's batch."""
        return learners * whole_micro_batches(self.accumulation_steps / learners) / self.accumulation_steps

    def global_steps(self, learners: int, compensation: Compensation) -> int:
        """Return the run's length in global steps, if this many equally fast learners share the job."""
        divisor = self.step_divisor(learners)
        return round_up(self.steps * self.epoch_factor(divisor, compensation) / divisor)

    def describe(self, learners: int, compensation: Compensation) -> str:
        """Describe the run's length for the user, if this many learners share these epochs."""
        work = f"{self.steps} steps"
        if self.has_epochs:
            work = f"{self.epochs:.4g} {'epoch' if math.isclose(self.epochs, 1) else 'epochs'} ({work})"
        steps = self.global_steps(learners, compensation)
        epoch_factor = self.epoch_factor(self.step_divisor(learners), compensation)
        divides_batch = self.accumulation_steps > 1
        divides_steps = steps < MOST_STEPS * self.steps
        if learners == 1:
            text = f"the run has {work}, which any learners that join will share"
        elif self.start_fraction:
            steps_left = round_up((1 - self.start_fraction) * steps)
            text = f"{learners} learners share the rest of {work}, about {steps_left} steps each"
        else:
            text = f"{learners} learners share {work}, about {steps} steps each"
            if divides_steps:
                text += f", so a counter such as global_step ends near {steps}"
        if divides_batch:
            text += (
                f"; they divide each step's batch by their speeds, into at most {self.accumulation_steps} parts "
                "(--compensation passes keeps it whole)"
            )
        if self.keeps_steps:
            return f"{text}; more than {self.accumulation_steps} learners train on more data, but end no sooner"
        if compensation != "off" and (divides_steps or not divides_batch):
            text += "; to make up for the fewer steps, the learning rate then decays later"
            if epoch_factor > 1 and not self.has_epochs:
                text += f", and they train on up to {epoch_factor:.3g} times the script's data if there is enough"
            elif epoch_factor > 1:
                text += (
                    f", and they make up to {epoch_factor * self.epochs:.3g} passes over the data, which takes longer "
                    "and can overfit"
                )
            text += " (--compensation off prevents that)"
        if self.are_too_few(steps):
            text += f"; so few steps can end worse than on one machine, so {SHORT_JOB_ADVICE}"
        return text


class JobState(NamedTuple):
    """How far the learners are through their shared epochs, and how --compensation adjusts the training for now."""

    done: int
    """Progress in rows, out of `Job.total`. If the epochs are extended 1.5 times, 3 rows count as 2."""
    unassigned: int
    learners: float
    """The effective number of learners for which the learning rate is scaled; 1 if they keep the script's steps."""
    epoch_factor: float
    """The factor by which --compensation currently extends the script's epochs: at 1.5, two epochs become three."""


class AssignedRows(NamedTuple):
    """The ranges of dataset rows that the syncer has assigned to one learner to train on next."""

    name: str
    incarnation: int
    speedup: float
    """The rows per second of all learners together, divided by those of this learner."""
    ranges: tuple[Range, ...]
    share: float = 1.0
    """This learner's part of the global batch. Unlike `speedup`, it allows for learners that are not timed yet."""


def round_up(value: float) -> int:
    """Like math.ceil, but a product that exceeds a whole number only by a rounding error is not rounded up."""
    return round(value) if math.isclose(value, round(value), rel_tol=1e-12) else math.ceil(value)


def whole_micro_batches(share: float) -> int:
    """Round a learner's share of the micro-batches. Ties round up, so that the batch is not below the script's."""
    return max(1, math.floor(share + 0.5))


def size_of(ranges: Iterable[Range]) -> int:
    return sum(stop - start for start, stop in ranges)


def joined(ranges: Iterable[Range]) -> list[Range]:
    """Join each range to the previous one if it continues that one, and drop empty ranges. The order is kept."""
    result: list[Range] = []
    for start, stop in ranges:
        if result and result[-1][0] <= start <= result[-1][1]:
            result[-1] = result[-1][0], max(result[-1][1], stop)
        elif start < stop:
            result.append((start, stop))
    return result


def split(ranges: Iterable[Range], count: int) -> tuple[list[Range], list[Range]]:
    """Split `ranges` into two lists of ranges: the first `count` positions, and the rest."""
    first, rest = [], []
    for start, stop in ranges:
        middle = min(stop, start + max(0, count))
        first.append((start, middle))
        rest.append((middle, stop))
        count -= middle - start
    return joined(first), joined(rest)


def without(ranges: Sequence[Range], removed: Iterable[Range]) -> list[Range]:
    """Return the positions of `ranges` that are not in `removed`, in their original order."""
    cuts = joined(sorted(removed))
    rest = []
    for start, stop in ranges:
        position = start
        index = bisect_right(cuts, start, key=lambda cut: cut[1])
        while index < len(cuts) and cuts[index][0] < stop:
            rest.append((position, cuts[index][0]))
            position = cuts[index][1]
            index += 1
        rest.append((position, stop))
    return [(start, stop) for start, stop in rest if start < stop]
