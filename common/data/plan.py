"""The rules by which several learners share a job, and make up for their smaller parts (docs/train/run-length.md).

Each of M learners trains on 1 / M of the rows, in smaller steps or in fewer. They divide the gradient accumulation
first, which keeps the script's global batch and schedule. The factor that is left is the *step divisor*, for which
extra passes and a later decay compensate. For example, eight learners divide an accumulation of 2 by two, and have a
step divisor of four. If that leaves too few steps, they make more passes.

These rules are not part of arXiv 2604.21428.
"""

from __future__ import annotations

import math
from typing import Annotated

from msgspec import Meta

from ..config import ENDLESS_STEPS, MAX_DATASET_SIZE, Compensation
from ..schema import MAX_COUNT, Amount, Count, PositiveCount, Proportion, Record
from .job import Job, round_up, table_size

AHEAD_FRACTION = 0.05
"""A checkpoint may be ahead of the run by this part of the job without a warning, since learners estimate progress."""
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
120 steps, a LoRA job made only three quarters of its progress."""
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


class SharedJob(Record, frozen=True):
    """The work that the learners divide among themselves, before --compensation adds any.

    Work is measured in positions of the job's table or, if it has none, in steps of the first learner's script.
    """

    steps: PositiveCount
    """Optimizer steps of the first learner's script when it runs alone."""
    epochs: Annotated[float, Meta(gt=0, le=MAX_COUNT)] = 1.0
    has_epochs: bool = True
    """False if the length of an epoch is unknown, as for a stream. The whole job then counts as one epoch."""
    dataset_size: Count = 0
    table_size: Count = 0
    """The rows of the job's dataset, and the positions in one of its epochs. Both are 0 if it has no table."""
    batch_size: Amount = 0.0
    """The first learner's `Job.batch_size`, or 0 if it is unknown."""
    accumulation: PositiveCount = 1
    """The micro-batches per step that the learners divide among themselves; 1 if each keeps its whole batch."""
    keeps_steps: bool = False
    """Whether the learners take `steps` steps however many they are, on more rows if necessary."""
    start_fraction: Proportion = 0.0
    """The part of the job that a script's checkpoint had completed before the run began."""
    start_delay: Proportion = 0.0
    """By how much the schedule lagged `start_fraction` when the checkpoint was saved."""

    @classmethod
    def of(cls, job: Job, compensation: Compensation) -> SharedJob | None:
        """Return the work that learners with this job and common data share, or None if each takes all of its steps."""
        steps = job.total_steps
        is_in_epochs = job.epochs is not None
        accumulation = job.accumulation if compensation == "auto" else 1
        keeps_steps = steps <= SHORT_JOB_STEPS and not is_in_epochs
        epochs = steps * job.epochs_per_step

        has_length = 0 < steps < ENDLESS_STEPS or (is_in_epochs and epochs > 0)
        may_share = is_in_epochs or compensation != "off"
        can_end_sooner = accumulation > 1 or not keeps_steps
        if not (has_length and may_share and can_end_sooner):
            return None
        size = table_size(job.dataset_size or 0, job.epochs_per_step)
        has_table = 0 < epochs * size <= MAX_DATASET_SIZE
        return cls(
            steps=steps,
            epochs=epochs or 1.0,
            has_epochs=epochs > 0,
            dataset_size=(job.dataset_size or 0) if has_table else 0,
            table_size=size if has_table else 0,
            batch_size=float(job.batch_size or 0),
            accumulation=accumulation,
            keeps_steps=keeps_steps,
        )

    @property
    def total(self) -> int:
        """The work of the whole job."""
        return round_up(self.epochs * self.table_size) or self.steps

    def epochs_per_step(self, job: Job) -> float:
        """Return the part of the shared epoch in one whole step of a learner's own `job`, or 0 if it is unknown."""
        if self.has_epochs:
            return job.epochs_per_step
        relative_batch = (job.batch_size or 0) / self.batch_size if self.batch_size else 0.0
        return relative_batch * self.epochs / self.steps

    def step_work(self, epochs_per_step: float) -> float:
        """Return the work in a script's whole step, or in the first learner's if `epochs_per_step` is 0."""
        work = self.total * epochs_per_step / self.epochs if epochs_per_step else self.total / self.steps
        least = 1.0 if self.table_size else 1e-3  # so that an absurd claim cannot make the job endless
        return min(max(work, least), self.total)

    def steps_in(self, work: float) -> int:
        """Convert work into completed optimizer steps of the job."""
        return math.floor(work * self.steps / self.total + 1e-6)

    def epoch_factor(self, step_divisor: float, compensation: Compensation) -> float:
        """Return the factor by which to extend the epochs, if the steps would otherwise be divided by `step_divisor`.

        >>> [round(SharedJob(1000).epoch_factor(divisor, "auto"), 2) for divisor in (1, 2, 3, 4, 8, 16)]
        [1.0, 1.0, 1.31, 1.59, 2.52, 2.52]
        >>> [round(SharedJob(100).epoch_factor(divisor, "auto"), 2) for divisor in (1, 2, 3, 4, 8, 16)]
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
        return learners * whole_micro_batches(self.accumulation / learners) / self.accumulation

    def global_steps(self, learners: int, compensation: Compensation) -> int:
        """Return the run's length in global steps, if this many equally fast learners share the job."""
        divisor = self.step_divisor(learners)
        return round_up(self.steps * self.epoch_factor(divisor, compensation) / divisor)

    def describe(self, learners: int, compensation: Compensation) -> str:
        """Describe the run's length for the user, if this many learners share this job."""
        work = f"{self.steps} steps"
        if self.has_epochs:
            work = f"{self.epochs:.4g} {'epoch' if math.isclose(self.epochs, 1) else 'epochs'} ({work})"
        steps = self.global_steps(learners, compensation)
        epoch_factor = self.epoch_factor(self.step_divisor(learners), compensation)
        divides_batch = self.accumulation > 1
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
                f"; they divide each step's batch by their speeds, into at most {self.accumulation} parts "
                "(--compensation passes keeps it whole)"
            )
        if self.keeps_steps:
            return f"{text}; more than {self.accumulation} learners train on more data, but end no sooner"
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


class JobState(Record, frozen=True):
    """How far the learners are through their shared job, and how --compensation adjusts the training for now."""

    done: Amount
    """Completed work, out of `SharedJob.total`. If the epochs are extended 1.5 times, 3 rows count as 2."""
    learners: Annotated[float, Meta(ge=1, le=1e15)]
    """The effective number of learners for which the learning rate is scaled; 1 if they keep the script's steps."""
    epoch_factor: Annotated[float, Meta(ge=1, le=1e15)]
    """The factor by which --compensation currently extends the script's epochs: at 1.5, two epochs become three."""


class JobShare(Record, frozen=True):
    """One learner's part of a shared job. Steps are counted from its join, in whole batches of its script."""

    speedup: Annotated[float, Meta(ge=1, le=MAX_COUNT)]
    """The rows per second of all learners together, divided by those of this learner."""
    batch_fraction: Proportion
    """This learner's part of the global batch. Unlike `speedup`, it allows for learners that are not timed yet."""
    counted_steps: Amount
    """This learner's steps that `JobState.done` includes."""
    last_step: Amount
    """The step after which this learner has done its part, unless it reads the job's table, whose lease tells that."""


def whole_micro_batches(exact: float) -> int:
    """Round a learner's part of the micro-batches. Ties round up, so that the batch is not below the script's."""
    return max(1, math.floor(exact + 0.5))


def decay_delay(fraction: float, learners: float, start_fraction: float, start_delay: float) -> float:
    """Return by how much the learning rate's decay lags the completed `fraction` of the job, from 0 to 1.

    A learner that takes half of the script's steps would get only part of the way on its schedule. The rate therefore
    stays at its peak for longer, and then decays twice as fast. It never decays faster than that, because a short decay
    leaves the model noisy. Raising the rate instead can make a pretrained model collapse.
    """
    if fraction == 1 or start_fraction == 1:
        return 0.0
    # The delay shrinks to 0 at the end. A checkpoint's stays in force, even if fewer learners continue from it.
    own_slope = min(learners, FREE_DIVISOR) - 1
    inherited_slope = start_delay / (1 - start_fraction)
    usual = max(own_slope, inherited_slope) * (1 - fraction)
    # A run that starts from a checkpoint never goes back beyond its rate, which would undo its decay.
    earliest = max(0.0, start_fraction - start_delay)
    return max(0.0, min(usual, fraction - earliest))


def describe_steps(steps: int, learners: int, passes: float, *, shared_data: bool) -> str:
    """Describe a run in which each learner takes all `steps`. `passes` is 0 if the size of the data is unknown."""
    if steps == ENDLESS_STEPS:
        return "the script sets no length, so the run continues until the script or `diloco stop` ends it"
    noun = "learners" if learners > 1 else "learner"
    text = f"the run has {steps} global steps and started with {learners} {noun}"
    data = "the" if shared_data else "a learner's own"
    return f"{text}: {passes:.3g} passes over {data} data" if passes else text
