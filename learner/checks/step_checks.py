"""Checks that one session makes in each step: of the model, its optimizers, and whether a step was made at all.

A change that this learner would train alone raises an error; what is probably a mistake is logged once.
"""

from __future__ import annotations

import torch

from ...common.errors import SettingError
from ...common.log import get_logger
from ..model.base import BaseWatch
from ..model.local_model import LocalModel
from ..model.optimizer_groups import Optimizers, TrainedTensors, unstepped
from ..model.shards import in_mesh
from .model_changes import ModelCheck
from .optimizer_watch import OptimizerWatch
from .step_counter import StepCounter
from .training_checks import AdoptionCheck, LearningRateCheck, LowPrecisionCheck, moments_of, rate_of, state_copying

log = get_logger("learner")

LOOK_SECONDS = 1.0
"""Shortest interval between two looks at the structure of the model and at the groups of its optimizers."""

COPY_CHECK_STEP = 8
"""The step at which optimizer state is searched for copies of the weights. Lookahead creates one at step 5 or 6."""

CALLS_AFTER_END = 2
"""So many calls after the end of the run are reported: the loop is not about to end."""


class StepChecks:
    """All step checks of one session. Only the training thread uses it."""

    def __init__(
        self,
        learner: str,
        local_model: LocalModel,
        optimizer: Optimizers,
        now: float,
        *,
        in_mid_run: bool,
        adoption: AdoptionCheck | None = None,
    ) -> None:
        """in_mid_run: other learners were already training when this one joined.
        adoption: made before the first adoption.
        """
        entries = local_model.all_entries
        trained = [entry for entry in entries if entry.kind == "trainable"]
        self.optimizers = OptimizerWatch(TrainedTensors(entries), optimizer)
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
        self._learner, self._trained, self._adoption = learner, trained, adoption
        self._in_mesh = in_mesh()
        self._model = ModelCheck(local_model.model, entries)
        self._base, self._stepped = BaseWatch(local_model.plan.layout, entries), 0
        self._looked_at = now
        self._rates = LearningRateCheck() if in_mid_run and self.optimizers.watches else None
        self._warned: set[str] = set()
        self._calls_after_end = 0

    def begin_call(self, tokens: int, now: float) -> int | None:
        """Call when session.step() begins. Returns the tokens of the inner step that has ended; None if none was made.

        Raises SettingError if something was changed after join() that this learner would train alone.
        """
        if now - self._looked_at >= LOOK_SECONDS:
            self._looked_at = now
            if in_mesh() is not self._in_mesh:
                raise SettingError(
                    f"{self._learner}: the process group of torch.distributed was "
                    + ("destroyed while this learner trains" if self._in_mesh else "initialized after join()")
                    + "; its processes are one learner, so initialize it before join(), and destroy it after close()"
                )
            self._model.look()
            self.optimizers.look()
        if self.optimizers.problem is not None:
            self._model.compare()  # an unknown tensor may be a new one of the model; then this names it
            raise SettingError(self.optimizers.problem)
        stepped, self.optimizers.stepped = self.optimizers.stepped or not self.optimizers.watches, False
        counted = self.steps.begin_call(tokens, stepped=stepped)
        for event, sentence in self.steps.warnings():
            self._warn(event, sentence)
        if counted is not None:
            if self._rates is not None or self.low_precision.wants_rate:
                self._check_rate(rate_of(self.optimizers.all))
            if self._adoption is not None:
                self._check(self._adoption)
            self._stepped += 1
            if self._stepped.bit_count() == 1:  # at steps 1, 2, 4, 8, ..., because it waits for the device
                self.check_base()
            if self._stepped == COPY_CHECK_STEP:
                self._check_copies()
        return counted

    def check_base(self) -> None:
        """Warn once if the script has changed a base tensor."""
        if "base_changed" not in self._warned and (name := self._base.first_change()):
            self._warn("base_changed", _BASE_CHANGED.format(name))

    def _check_copies(self) -> None:
        for optimizer in self.optimizers.all:
            stepped = [entry.source for entry in self._trained if entry.source in moments_of(optimizer)]
            if stepped and (key := state_copying(max(stepped, key=torch.numel), optimizer)):
                self._warn("optimizer_copies_weights", _COPY.format(key))

    def _check(self, adoption: AdoptionCheck) -> None:
        """Raises SettingError if the optimizer undoes what was adopted."""
        verdict, optimizers = adoption.stepped(), self.optimizers.all
        dropped = [entry.name for entry in unstepped(self._trained, optimizers) if entry.tensor.requires_grad]
        if verdict is False or (optimizers and dropped):
            raise SettingError(
                f"{self._learner}: the model did not keep the values it adopted: "
                + (
                    f"the optimizer no longer steps {dropped[0]}"
                    if optimizers and dropped
                    else "one step later the old values were back, so the optimizer steps tensors of its own"
                )
                + "; pass those f32 tensors by name to join(masters=...)"
            )
        if verdict is not None:
            self._adoption = None

    def progress_read(self) -> None:
        """The script reads the run's progress, so that its learning rate presumably follows the run."""
        self._rates = None

    def called_after_end(self) -> None:
        """A call of session.step() after the end of the run. One may come from a loop that is about to end."""
        self._calls_after_end += 1
        if self._calls_after_end >= CALLS_AFTER_END:
            self._warn("steps_after_the_end", _OVER)

    def _check_rate(self, rate: float | None) -> None:
        """rate: the learning rate of this step, if it is known without waiting."""
        if self.low_precision.stepped(rate):
            self.optimizers.after_step = self._check_low_precision
        if self._rates is not None and self._rates.stepped(rate):
            self._rates = None
            self._warn("rate_is_local", _LOCAL_RATE)

    def _check_low_precision(self, optimizer: torch.optim.Optimizer) -> None:
        if sentence := self.low_precision.verdict(optimizer):
            self._warn("parameters_stand_still", sentence)
        if self.low_precision.over:
            self.optimizers.after_step = None

    def _warn(self, event: str, sentence: str) -> None:
        """Log a probable mistake, once."""
        if event not in self._warned:
            self._warned.add(event)
            log.warning(event, learner=self._learner, sentence=sentence)


_BASE_CHANGED = (
    "the frozen tensor {} changed after join(), but the run's model file will lack the new values; save them in your "
    "script or, unless the tensor is sharded, start a new run with join(send_frozen=True)"
)
_OVER = "the run is over, and each further step is undone; end the loop when session.step() returns False"
_COPY = (
    "the optimizer keeps a copy of the weights in its state {!r}, which merges do not update, so it may pull this "
    "learner back to its own weights; use an optimizer without such a copy, such as AdamW"
)
_LOCAL_RATE = (
    "the learning rate falls, and session.progress was never read: a schedule that counts this learner's own steps "
    "ends at another rate than that of the learners that joined earlier; compute it from session.progress.fraction"
)
