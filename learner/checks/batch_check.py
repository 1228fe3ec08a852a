"""Checks that a script still does the same training when the rows of its batches are divided (--divide auto).

A learner takes its first steps on the script's whole batch, and compares them with its first divided ones. If they
differ in one of these ways, its heartbeats say so, and the syncer stops dividing rows for the rest of the run:

    skipped_batches     the optimizer steps on whole batches, but not on smaller ones
    class_weights       a cross entropy takes a mean with class weights
    in_batch_classes    a cross entropy has more classes if the batch has more rows

The ranks of a learner must read batches of the same size. They all find `skipped_batches` at the same batch, so only
that takes effect without the syncer.
"""

from __future__ import annotations

import math
from typing import Any

from ...common.data.plan import Finding
from ...common.log import get_logger
from ..state.work import AssignedWork
from .loss_graph import BackwardWatch, CrossEntropy, cross_entropies, has_in_batch_classes, is_compiled
from .model_warnings import ModelWarnings

log = get_logger("learner")

COMPARED_STEPS = 3
"""This many divided steps are compared with a whole one."""
MAX_WATCHED_STEPS = 128
"""No more steps are inspected, even if a learner's share is so large that its batches stay whole. It exceeds the whole
batches that a loader may have prefetched."""
MIN_TIMED_STEPS = 3
MAX_TIMED_STEPS = 8
"""The whole steps from which their duration is measured. The first two may compile the model."""
MAX_LOST_FRACTION = 0.015
"""Whole batches use up the job's rows in fewer steps. They may cost this fraction of its steps, or else one step."""
SKIPPED_STEPS = 4
SCALER_SKIPPED_STEPS = 32
"""The script skips smaller batches if it has not stepped for SKIPPED_STEPS. If it has computed their gradients, the
limit is SCALER_SKIPPED_STEPS, because a gradient scaler skips steps until it has found its scale."""


class BatchCheck:
    """Decides which batches stay whole, and records in `work.finding` how smaller ones change the script.

    Args:
        work: The learner's progress.
        accumulation: The micro-batches in a step of the script alone.
        warnings: Told if the loss cannot be inspected.
    """

    def __init__(self, work: AssignedWork, accumulation: int, warnings: ModelWarnings) -> None:
        self._warnings = warnings
        self._work = work
        self._accumulation = accumulation
        self._whole_batches = 0
        self._whole_steps = 0
        self._watched_steps = 0
        self._whole_losses: list[CrossEntropy] = []
        """The cross entropies of a whole step or, until there is one, of the first backward pass. That usually has a
        whole batch too, even if a gradient scaler has skipped its step."""
        self._has_class_weights = False
        self._divided_losses: list[list[CrossEntropy]] = []
        """The cross entropies of each divided step so far."""
        self._step_losses: list[CrossEntropy] | None = None
        """Those of the current step, or None if it has not had a backward pass."""
        self._is_batch_whole = True
        self._unstepped_batches: float = 0
        """The divided batches that the script has taken since the optimizer's last step."""
        self._can_inspect = True
        self._watch: BackwardWatch | None = BackwardWatch(self._read_graph)

    def whole_batches_due(self) -> int:
        """Return how many of the next batches must be whole. Those that a gradient scaler has skipped count too."""
        batches_per_step = max(1, self._accumulation // self._work.sizer.accumulation)
        return max(0, self._wanted_steps() * batches_per_step - self._whole_batches)

    def _wanted_steps(self) -> int:
        """Return how many of this learner's first steps should have whole batches.

        Example: if each of four learners takes one whole batch, they use the rows of four steps, and so lose three. A
        job of 1,000 steps can afford five such batches each. In one of 100, only the first learner takes one.
        """
        work = self._work
        job, _, share, *_ = work.assignment
        if job is None or share is None:
            return 1
        lost_steps = 1 / max(share.batch_fraction * work.sizer.accumulation, 1e-6) - 1
        affordable = int(max(1.0, MAX_LOST_FRACTION * job.steps) / max(lost_steps, 1e-6))
        if affordable >= MIN_TIMED_STEPS:
            return min(affordable, MAX_TIMED_STEPS)
        return 1 if affordable or work.assignment.is_first else 0

    @property
    def is_step_enlarged(self) -> bool:
        """Whether the current step has a whole batch only for the sake of this check."""
        sizer = self._work.sizer
        has_divided_rows = sizer.has_divided_rows or bool(self._divided_losses)
        return sizer.divides_rows and not has_divided_rows and self._whole_steps < self._wanted_steps()

    @property
    def needs_whole_batches(self) -> bool:
        """Whether the script skips smaller batches, or may do so, and has yet to show that it steps on a whole one."""
        return self._work.finding == "skipped_batches" or self._is_skipping

    @property
    def _is_skipping(self) -> bool:
        steps = SKIPPED_STEPS if self._step_losses is None else SCALER_SKIPPED_STEPS
        return not self._divided_losses and self._unstepped_batches >= steps * self._accumulation

    def count_batch(self, *, is_whole: bool, ends_epoch: bool = False) -> None:
        """Record that the script has taken a batch. If it `ends_epoch` without a step, it skips all the others too."""
        self._is_batch_whole = is_whole
        if is_whole:
            self._whole_batches += 1
        else:
            self._unstepped_batches += math.inf if ends_epoch else 1
        # Without a whole step before them, the script may be skipping to its place in the epoch.
        if self._whole_steps and self._is_skipping:
            self._work.finding = "skipped_batches"

    def end_step(self) -> None:
        """Record an optimizer step, once the learner has the share for its next one."""
        losses = self._step_losses or []
        self._step_losses = None
        self._unstepped_batches = 0
        if self._is_batch_whole:
            self._whole_steps += 1
            self._whole_losses = losses or self._whole_losses
        elif len(self._divided_losses) < COMPARED_STEPS:
            self._divided_losses.append(losses)
        if self._watch is not None:
            self._watched_steps += 1
            self._work.finding = self._work.finding or self._compare()

        # Reading the graph waits for the device, so it ends with the check, and pauses while no rows are divided.
        has_seen_enough = len(self._divided_losses) == COMPARED_STEPS or self._watched_steps >= MAX_WATCHED_STEPS
        if self._work.finding or has_seen_enough or not self._work.sizer.divides_rows:
            self.close()
        elif self._watch is None:
            self._watch = BackwardWatch(self._read_graph)

    def close(self) -> None:
        if self._watch is not None:
            self._watch.close()
            self._watch = None

    def _compare(self) -> Finding | None:
        if self._has_class_weights and self._work.sizer.divides_rows:
            return "class_weights"
        comparable = [losses for losses in self._divided_losses if len(losses) == len(self._whole_losses)]
        if len(comparable) < COMPARED_STEPS:
            return None
        by_loss = zip(self._whole_losses, *comparable, strict=True)
        return "in_batch_classes" if any(has_in_batch_classes(whole, rest) for whole, *rest in by_loss) else None

    def _read_graph(self, outputs: Any) -> None:
        self._step_losses = self._step_losses or []
        if not self._can_inspect:
            return
        try:
            self._step_losses = cross_entropies(outputs) or self._step_losses
            self._has_class_weights |= any(loss.is_weighted_mean for loss in self._step_losses)
            if not self._step_losses and self._work.sizer.divides_rows and is_compiled(outputs):
                self._can_inspect = False
                log.info("loss_is_compiled", message=_NOT_CHECKED.format("a compiled loss"))
        except Exception as error:  # noqa: BLE001 - any version of torch may change its private attributes
            self._can_inspect = False
            self._warnings.warn("loss_not_checked", _NOT_CHECKED.format("this loss"), error=repr(error))
        self._whole_losses = self._whole_losses or self._step_losses


_NOT_CHECKED = "the run cannot inspect {}; if it has class weights or compares rows, pass --divide steps"
