"""How several learners share one job (docs/train/run-length.md). These rules are not part of arXiv 2604.21428.

The learners keep the script's steps, batch, passes and schedule, and divide the rows of each step by their speeds. They
divide whole micro-batches first. If there are more learners than micro-batches, each gets a micro-batch with fewer
rows.

If a batch cannot be divided far enough, their steps together have more rows than the script's. That ratio is the *step
divisor*, because each then takes that many times fewer steps. For example, four learners that cannot go below half of
a batch have a step divisor of two. The learning rate then decays later, to make up for the missing steps.
"""

from __future__ import annotations

import math
from typing import Annotated, Literal

from msgspec import Meta, field

from ..config import ENDLESS_STEPS, MAX_DATASET_SIZE, Divide
from ..schema import MAX_COUNT, Amount, Count, PositiveCount, Proportion, Record
from .job import Job, epoch_positions, round_up

AHEAD_FRACTION = 0.05
"""A checkpoint may be ahead of the run by this part of the job without a warning, since learners estimate progress."""
MIN_BATCH_NORM_ROWS = 16
"""The fewest rows per rank to which a batch is divided while batch norm layers are in training mode. Halving a batch of
16 raised the loss of such a model by 3%, and halving one of 8 by 9%."""
MAX_DECAY_SPEEDUP = 2
SHORT_JOB_STEPS = 500
"""A job with up to this many steps needs all of them. If its length is given in steps, it keeps them even if its batch
cannot be divided. The choice of the sync interval also treats such a run as short (syncer/rounds/interval.py)."""
FEW_CYCLES = 5
"""A job gets a warning if its whole model is merged fewer times. Such jobs have ended worse than on one machine."""
MOST_STEPS = 0.85
"""With this fraction of its script's steps, a learner hardly cuts the script's counters and schedule short."""

Finding = Literal["skipped_batches", "class_weights", "in_batch_classes"]
"""The ways in which a learner can find that smaller batches change its script (learner/checks/batch_check.py)."""
LimitReason = Literal[
    Finding, "rows", "batch_norm", "accumulation", "script", "loader", "batch_size", "option", "upgrade"
]
LIMIT_REASONS: dict[LimitReason, str] = {
    "skipped_batches": "the script skips smaller batches",
    "class_weights": "the loss is a mean with class weights, which smaller batches would weaken",
    "in_batch_classes": "the loss compares the rows of a batch",
    "rows": "a batch has fewer rows than there are learners",
    "batch_norm": f"batch norm needs {MIN_BATCH_NORM_ROWS} rows per rank",
    "accumulation": "the micro-batches are too small to divide",
    "script": "the script's loader or loss needs whole batches",
    "loader": "the loader cannot make smaller batches",
    "batch_size": "the Job has no batch_size",
    "option": "--divide steps keeps every batch whole",
    "upgrade": "the run began with version 0.8.0, which did not divide rows",
}


class RowLimit(Record, frozen=True, kw_only=True):
    """The smallest fraction of a micro-batch's rows that a learner can train on, and why it cannot take fewer."""

    fraction: Annotated[float, Meta(gt=0, le=1)] = 1.0
    reason: LimitReason = "script"


class SharedJob(Record, frozen=True):
    """The work that the learners divide among themselves.

    Work is measured in positions of the job's map-style dataset, or else in the first learner's optimizer steps.
    """

    steps: PositiveCount
    """Optimizer steps of the first learner's script when it runs alone."""
    epochs: Annotated[float, Meta(gt=0, le=MAX_COUNT)] = 1.0
    has_epochs: bool = True
    """False if the length of an epoch is unknown, as for a stream. The whole job then counts as one epoch."""
    dataset_size: Count = 0
    epoch_positions: Count = field(default=0, name="table_size")  # the name that is sent and stored
    """The rows of the job's dataset, and the positions in one of its epochs. Both are 0 unless it is map-style."""
    batch_size: Amount = 0.0
    """The first learner's `Job.batch_size`, or 0 if it is unknown."""
    accumulation: PositiveCount = 1
    """The micro-batches per step that the learners divide among themselves; 1 if each keeps its whole batch."""
    row_limit: RowLimit = RowLimit(reason="upgrade")
    """Only the runs of version 0.8.0 take the default."""
    keeps_steps: bool = False
    """Whether the learners take `steps` steps however many they are, on more rows if necessary."""
    start_fraction: Proportion = 0.0
    """The part of the job that a script's checkpoint had completed before the run began."""
    start_delay: Proportion = 0.0
    """By how much the schedule lagged `start_fraction` when the checkpoint was saved."""

    @classmethod
    def of(cls, job: Job, divide: Divide, row_limit: RowLimit) -> SharedJob | None:
        """Return the work that learners with this job and common data share, or None if each takes all of its steps."""
        steps = job.total_steps
        is_in_epochs = job.epochs is not None
        accumulation = job.accumulation
        if divide == "steps":
            accumulation = 1
            row_limit = RowLimit(reason="option")
        keeps_steps = steps <= SHORT_JOB_STEPS and not is_in_epochs
        epochs = steps * job.epochs_per_step

        has_length = 0 < steps < ENDLESS_STEPS or (is_in_epochs and epochs > 0)
        can_end_sooner = accumulation > 1 or row_limit.fraction < 1 or not keeps_steps
        if not (has_length and can_end_sooner):
            return None
        size = epoch_positions(job.dataset_size or 0, job.epochs_per_step)
        is_map_style = 0 < epochs * size <= MAX_DATASET_SIZE
        return cls(
            steps=steps,
            epochs=epochs or 1.0,
            has_epochs=epochs > 0,
            dataset_size=(job.dataset_size or 0) if is_map_style else 0,
            epoch_positions=size if is_map_style else 0,
            batch_size=float(job.batch_size or 0),
            accumulation=accumulation,
            row_limit=row_limit,
            keeps_steps=keeps_steps,
        )

    @property
    def total(self) -> int:
        """The work of the whole job."""
        return round_up(self.epochs * self.epoch_positions) or self.steps

    def epochs_per_step(self, job: Job) -> float:
        """Return the part of the shared epoch in one whole step of a learner's own `job`, or 0 if it is unknown."""
        if self.has_epochs:
            return job.epochs_per_step
        relative_batch = (job.batch_size or 0) / self.batch_size if self.batch_size else 0.0
        return relative_batch * self.epochs / self.steps

    def step_work(self, epochs_per_step: float) -> float:
        """Return the work in a script's whole step, or in the first learner's if `epochs_per_step` is 0."""
        work = self.total * epochs_per_step / self.epochs if epochs_per_step else self.total / self.steps
        least = 1.0 if self.epoch_positions else 1e-3  # so that an absurd claim cannot make the job endless
        return min(max(work, least), self.total)

    def steps_in(self, work: float) -> int:
        """Convert work into completed optimizer steps of the job."""
        return math.floor(work * self.steps / self.total + 1e-6)

    def divides_rows(self, learners: int) -> bool:
        """Return whether this many learners get micro-batches with fewer rows than the script's."""
        return learners > self.accumulation and self.row_limit.fraction < 1

    def step_divisor(self, learners: int) -> float:
        """Return the rows in one step of this many equally fast learners, as a multiple of the script's batch."""
        if learners > self.accumulation:
            return max(1.0, learners * self.row_limit.fraction / self.accumulation)
        return learners * whole_micro_batches(self.accumulation / learners) / self.accumulation

    def global_steps(self, learners: int) -> int:
        """Return the run's length in global steps, if this many equally fast learners share the job."""
        divisor = self.step_divisor(learners)
        return round_up(self.steps / (min(1.0, divisor) if self.keeps_steps else divisor))

    def describe(self, learners: int) -> str:
        """Describe the run's plan for the user, if this many learners share this job."""
        work = f"{self.steps} steps"
        if self.has_epochs:
            work = f"{self.epochs:.4g} {'epoch' if math.isclose(self.epochs, 1) else 'epochs'} ({work})"
        steps = self.global_steps(learners)
        if learners == 1:
            text = f"the run has {work}, which any learners that join will share"
        elif self.start_fraction:
            steps_left = round_up((1 - self.start_fraction) * steps)
            text = f"{learners} learners share the rest of {work}, about {steps_left} steps each"
        else:
            text = f"{learners} learners share {work}, about {steps} steps each"

        sharers = max(2, learners)
        if self.divides_rows(sharers):
            text += (
                "; they divide the rows, so pass --divide steps if you use SGD on a summed loss, or a custom loss that "
                "compares rows"
            )
        elif self.accumulation > 1:
            text += (
                f"; they divide each step's {self.accumulation} micro-batches by their speeds (--divide steps keeps "
                "them together)"
            )
        if sharers > self.accumulation and self.step_divisor(sharers) > 1:
            reason = LIMIT_REASONS[self.row_limit.reason]
            if self.keeps_steps:
                return f"{text}. Because {reason}, they keep this short job's steps by training on more data"
            text += f". Because {reason}, each takes fewer steps than the script, and the learning rate decays later"
        return text


class JobState(Record, frozen=True):
    """How far the learners are through their shared job."""

    done: Amount
    """Completed work, out of `SharedJob.total`."""
    learners: Annotated[float, Meta(ge=1, le=1e15)]
    """The effective number of learners for which the decay is delayed; 1 if they keep the script's steps."""
    epoch_factor: Annotated[float, Meta(ge=1, le=1e15)]
    """The rows that currently count as one. It is above 1 only if a job `keeps_steps` that it cannot divide."""


class JobShare(Record, frozen=True):
    """One learner's part of a shared job. Steps are counted from its join, in whole batches of its script."""

    speedup: Annotated[float, Meta(ge=1, le=MAX_COUNT)]
    """The rows per second of all learners together, divided by those of this learner."""
    batch_fraction: Proportion
    """This learner's part of the script's batch. Unlike `speedup`, it allows for learners that are not timed yet."""
    counted_steps: Amount
    """This learner's steps that `JobState.done` includes."""
    last_step: Amount
    """This learner's last step. Unused with a map-style dataset, where it stops when its leased rows run out."""
    divides_rows: bool = False
    """Whether there are more learners than micro-batches, so that this one may get micro-batches with fewer rows."""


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
    own_slope = min(learners, MAX_DECAY_SPEEDUP) - 1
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
