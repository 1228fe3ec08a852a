"""The checks that a session runs on the model and its optimizers in each step.

A change that only this learner would train raises an error. A probable mistake is logged once.
"""

from __future__ import annotations

from collections.abc import Collection

import torch

from ...common.errors import SettingError
from ...common.printable import first_names
from ..model.local_model import LocalModel
from ..model.optimizer_groups import Optimizers, TrainedTensors, unstepped
from ..model.shards import in_mesh
from ..model.weight_decay import DecayTracker
from .model_changes import ModelCheck
from .model_warnings import ModelWarnings
from .optimizer_watch import OptimizerWatch
from .static_tensors import StaticTensorWatch
from .step_counter import StepCounter
from .training_checks import AdoptionCheck, LearningRateCheck, LowPrecisionCheck, moments_of, rate_of, state_copying

CHECK_SECONDS = 1.0
"""Minimum interval between checks of the model's structure and the optimizers' groups."""

COPY_CHECK_STEP = 8
"""The step at which optimizer state is searched for copies of the weights. Lookahead creates one at step 5 or 6."""

CALLS_AFTER_END = 2
"""This many step() calls after the end of the run trigger a warning, because the loop is evidently not exiting."""


class StepChecks:
    """Detects mistakes in the user's training loop during session.step(), and warns or raises SettingError.

    Examples are a model that changes after join(), an optimizer that undoes merged weights, and 16-bit parameters that
    never move. Only the training thread uses it.
    """

    def __init__(
        self,
        learner: str,
        local_model: LocalModel,
        optimizer: Optimizers,
        now: float,
        *,
        warnings: ModelWarnings,
        in_mid_run: bool,
        decay: DecayTracker,
        adoption: AdoptionCheck | None = None,
    ) -> None:
        """`in_mid_run` says that other learners were already training when this one joined.

        `adoption` must have been created before the run's weights were loaded into the model.
        """
        self.warnings = warnings
        entries = local_model.all_entries
        trained = [entry for entry in entries if entry.kind == "trainable"]
        self.optimizers = OptimizerWatch(TrainedTensors(entries), optimizer, decay)
        self.steps = StepCounter(
            [entry.source for entry in trained],
            [t for e in trained for t in (e.objects if e.master is None else [*e.objects, e.master])],
        )
        fragments: dict[str, set[int]] = {}
        for fragment in local_model.plan.fragments:
            for span in fragment.spans:
                fragments.setdefault(span.tensor.name, set()).add(fragment.index)
        self.low_precision = LowPrecisionCheck(
            [
                (entry.name, entry.tensor, fragments[entry.name])
                for entry in trained
                if entry.name in fragments  # an empty tensor is in none
                and entry.master is None
                and entry.tensor.itemsize == 2
                and self.optimizers.watches
            ]
        )
        self._learner = learner
        self._trained = trained
        self._adoption = adoption
        self.looks_for_copies = False
        """Set by join() in mid-run. The simulator leaves it off, because its learners' models share one process."""
        self._in_mesh = in_mesh()
        self._model = ModelCheck(local_model.model, entries)
        self._static = StaticTensorWatch(local_model)
        self._stepped = 0
        self._checked_at = now
        self._rates = LearningRateCheck() if in_mid_run and self.optimizers.watches else None
        self._warned: set[str] = set()
        self._calls_after_end = 0

    def allow_without_optimizer(self, parameters: Collection[torch.Tensor]) -> None:
        """Accept that these parameters require gradients although no optimizer holds them."""
        self._model.allow_gradients(parameters)
        allowed = set(parameters)
        self._trained = [entry for entry in self._trained if entry.tensor not in allowed]

    def begin_call(self, tokens: int, now: float) -> int | None:
        """Run the checks at the start of session.step(). Return the completed step's tokens, or None without a step.

        Raises SettingError if a change after join() would be trained by this learner only.
        """
        if now - self._checked_at >= CHECK_SECONDS:
            self._checked_at = now
            if in_mesh() is not self._in_mesh:
                raise SettingError(
                    f"{self._learner}: the torch.distributed process group was "
                    + ("destroyed during training" if self._in_mesh else "initialized after join()")
                    + "; its processes form one learner, so initialize it before join(), and destroy it after close()"
                )
            self._model.check()
            self.optimizers.check()
        if self.optimizers.problem is not None:
            self._model.compare()  # if the unknown tensor was added to the model, this error names it
            raise SettingError(self.optimizers.problem)
        counted = self.steps.begin_call(tokens, stepped=self.optimizers.take_stepped())
        for event, message in self.steps.warnings():
            self._warn(event, message)
        if counted is not None:
            if self._rates is not None or self.low_precision.wants_rate:
                self._check_rate(rate_of(self.optimizers.all))
            if self._adoption is not None:
                self._check(self._adoption)
            self._stepped += 1
            if self._stepped.bit_count() == 1:  # at steps 1, 2, 4, 8, ..., because it waits for the device
                self.check_static_tensors()
            if self._stepped == COPY_CHECK_STEP:
                self._check_copies()
        return counted

    def check_static_tensors(self) -> None:
        """Warn about tensors that the script has changed since the last check, but that the run does not keep."""
        changed = self._static.changed()
        if buffers := [entry.name for entry in changed if entry.kind == "buffer"]:
            self.warnings.warn("buffer_changed", _BUFFER_CHANGED.format(first_names(buffers)))
        if frozen := [entry.name for entry in changed if entry.kind != "buffer"]:
            self.warnings.warn("frozen_changed", _FROZEN_CHANGED.format(first_names(frozen)))

    def check_model_copies(self) -> None:
        """Warn if this learner has joined in mid-run, and a copy of its model was left behind. Call it before steps."""
        if self.looks_for_copies and self._adoption is not None and self._adoption.has_stale_copy():
            self._warn("stale_model_copy", _STALE_COPY)

    def _check_copies(self) -> None:
        for optimizer in self.optimizers.all:
            stepped = [entry.source for entry in self._trained if entry.source in moments_of(optimizer)]
            if stepped and (key := state_copying(max(stepped, key=torch.numel), optimizer)):
                self._warn("optimizer_copies_weights", _COPY.format(key))

    def _check(self, adoption: AdoptionCheck) -> None:
        """Raise SettingError if the optimizer has reverted the run's weights, or no longer updates a parameter."""
        verdict = adoption.stepped()
        optimizers = self.optimizers.all
        dropped = [entry.name for entry in unstepped(self._trained, optimizers) if entry.tensor.requires_grad]
        if optimizers and dropped:
            raise SettingError(_NOT_KEPT.format(self._learner, f"the optimizer no longer steps {dropped[0]}"))
        if verdict is False:
            raise SettingError(_NOT_KEPT.format(self._learner, _UNDONE))
        if verdict is not None:
            self._adoption = None

    def progress_read(self) -> None:
        """Note that the script reads the run's progress, so its learning rate presumably follows the run."""
        self._rates = None

    def called_after_end(self) -> None:
        """Count a call to session.step() after the run has finished, and warn if the loop keeps making such calls."""
        self._calls_after_end += 1
        if self._calls_after_end >= CALLS_AFTER_END:
            self._warn("steps_after_the_end", _OVER)

    def _check_rate(self, rate: float | None) -> None:
        """Pass this step's learning rate (None if unknown) to the checks for 16-bit parameters and local schedules."""
        if self.low_precision.stepped(rate):
            self.optimizers.after_step = self._check_low_precision
        if self._rates is not None and self._rates.stepped(rate):
            self._rates = None
            self._warn("rate_is_local", _LOCAL_RATE)

    def _check_low_precision(self, optimizer: torch.optim.Optimizer) -> None:
        if message := self.low_precision.verdict(optimizer):
            self._warn("parameters_stand_still", message)
        if self.low_precision.over:
            self.optimizers.after_step = None

    def _warn(self, event: str, message: str) -> None:
        """Log a probable mistake, once."""
        if event not in self._warned:
            self._warned.add(event)
            self.warnings.warn(event, message)


_FROZEN_CHANGED = (
    "frozen tensors changed after join() ({}), but other learners and the run's model file do not get the new values; "
    "if you need them, save the model in your script"
)
_BUFFER_CHANGED = (
    "buffers that the run treats as constants changed after join() ({}), so other learners and the model file "
    "do not get the new values. To average a floating-point buffer, start a new run with "
    "tensors=TensorOptions(merge={{'NAME': 'mean'}}) in join() or attach(); otherwise, save the model in your script"
)
_NOT_KEPT = "{}: the model did not keep the values it adopted: {}; pass those f32 tensors as TensorOptions(masters=...)"
_UNDONE = "one step later the old values were back, so the optimizer updates its own copies of the weights"
_OVER = "the run has finished, so each further step is undone; exit the loop when session.step() returns False"
_COPY = (
    "the optimizer keeps a copy of the weights in its state {!r}, which merges do not update, so it may pull this "
    "learner back to its own weights; use an optimizer without such a copy, such as AdamW"
)
_STALE_COPY = (
    "this learner joined in mid-run, but a copy of its model still has the weights from before it joined. If that is "
    "an average (EMA), it starts from untrained weights, and may stay far worse than the model; make the copy after "
    "joining. A frozen teacher or reference model needs no change"
)
_LOCAL_RATE = (
    "the learning rate is decaying, but does not follow the run's progress: a schedule that counts this learner's own "
    "steps will not match the learners that joined earlier; get the rate from session.learning_rate()"
)
