"""Counts inner steps: a call to session.step() counts only if the optimizer has stepped since the previous call.

A step is detected in the first of three ways that applies:

1. torch's optimizer hook reported it (see optimizer_watch.py).
2. A parameter's version counter advanced, as in a manual update, or when torch.compile has removed the hook.
3. A sample of the values changed, as in an update through `.data` or a replayed CUDA graph. This waits for the device,
   so it is used only while the first two have seen no recent step.

For example, a loop that accumulates gradients over 4 micro-batches of 100 tokens and calls session.step() after each
gets no step from the first three calls, and one step of 400 tokens from the fourth.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from ..model.tensors import own_part
from .training_checks import sample_of

TRUSTED_CALLS = 64
"""After this many session.step() calls without a reported optimizer step, steps are detected by comparing weights."""
WINDOW_CALLS = 32
"""Number of session.step() calls over which missing optimizer steps are counted for a warning."""
UNSTEPPED_CALLS = 8
"""Warn if this many of WINDOW_CALLS calls of session.step() come without an optimizer step."""
EMPTY_STEPS = 8
"""Consecutive steps with zero tokens that cause a warning."""
SAMPLED_TENSORS = 8
SAMPLED_ELEMENTS = 16
_version = attrgetter("_version")


class PendingTokens:
    """Tokens whose gradients wait for an optimizer step. They are dropped if the loop discards the gradients."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self.count = 0
        self._parameters = parameters
        self._hooks: list[RemovableHandle] = []

    def take(self) -> int:
        """Return the count and reset it."""
        self.stop_watching()
        count, self.count = self.count, 0
        return count

    def watch_gradients(self) -> bool:
        """Return whether a batch without an optimizer step left usable gradients, and drop the tokens if it did not.

        A skipped batch looks like a micro-batch until the loop zeroes its gradients, which may be as late as the start
        of the next iteration. So the gradients are checked again just before the next backward pass adds to any.
        Each check waits for the device.
        """
        self.stop_watching()
        if not _gradients_live(self._parameters):
            self.count = 0
            return False
        trained = (each for each in self._parameters if each.requires_grad)
        self._hooks = [each.register_hook(self._check) for each in trained]  # type: ignore[no-untyped-call]
        return True

    def _check(self, _gradient: Tensor) -> None:
        self.stop_watching()
        if not _gradients_live(self._parameters):
            self.count = 0

    def stop_watching(self) -> None:
        hooks, self._hooks = self._hooks, []
        for hook in hooks:
            hook.remove()


class StepCounter:
    """Decides whether the optimizer stepped before each session.step() call, and sums the tokens of that step."""

    def __init__(self, sources: Sequence[Tensor], parameters: Sequence[Tensor]) -> None:
        """`sources` are the tensors that optimizers update; `parameters` may have gradients, and include masters."""
        self.pending = PendingTokens(parameters)
        full = [source for source in sources if source.numel()]
        self._sampled = full[:: -(-len(full) // SAMPLED_TENSORS)]
        self._sample: Tensor | None = self._take_sample()
        self._writable = [source for source in sources if not source.is_inference()]
        self._writes: int | None = self._count_writes()
        """The sum of the parameters' version counters at the last call; None after a step that torch reported."""
        self._first_writes = self._count_writes(1)
        """The first parameter's version counter at the last call, which is cheap enough to read after every step."""
        self._written = False
        """Whether the script has modified the parameters in place since the last step, as a hand-written optimizer
        does. It is recorded before global_weights() replaces them, which would hide the change."""
        self._since_seen = TRUSTED_CALLS
        """Calls of session.step() since an optimizer step was last detected. Starts as if that were long ago."""
        self._moving = 0
        """Consecutive session.step() calls in which the weights changed although no optimizer step was detected."""
        self._calls = self._unstepped = self._without_gradients = self._empty = 0

    def begin_call(self, tokens: int, *, stepped: bool) -> int | None:
        """Record a session.step() call. Return the completed optimizer step's tokens, or None if there was no step."""
        written = self._was_written()
        self._written = False
        self._writes = None if stepped else 0
        is_seen = stepped or written
        self._since_seen = 0 if is_seen else self._since_seen + 1
        if self._calls == WINDOW_CALLS:
            self._calls = self._unstepped = self._without_gradients = 0
        self._calls += 1
        self.pending.count += tokens
        if is_seen or self._moved():
            counted = self.pending.take()
            self._empty = 0 if counted else self._empty + 1
            return counted
        self._unstepped += 1
        if not self.pending.watch_gradients():
            self._without_gradients += 1
        elif self._first_writes != self._count_writes(1):  # an unreported step may have used the gradients
            self.pending.stop_watching()
        return None

    def end_call(self) -> None:
        """Record the model's state at the end of session.step(), so that loading a merge is not taken for a step."""
        self.disregard_writes()
        is_compared = self._since_seen >= TRUSTED_CALLS and self._moving < WINDOW_CALLS
        self._sample = self._take_sample() if is_compared else None

    def before_swap(self) -> None:
        """Remember any manual update of the parameters, before global_weights() temporarily overwrites them."""
        self._written = self._was_written()

    def disregard_writes(self) -> None:
        """Keep the session's own writes to the parameters so far from being mistaken for an optimizer step."""
        self._first_writes = self._count_writes(1)
        if self._writes is not None:
            self._writes = self._count_writes()

    def warnings(self) -> Iterator[tuple[str, str]]:
        """Yield (event, message) for each probable mistake in the recent calls."""
        if self._unstepped >= UNSTEPPED_CALLS:
            skipped = 2 * self._without_gradients >= self._unstepped
            event, message = ("steps_skipped", _SKIPPED) if skipped else ("calls_without_step", _MICRO)
            yield event, message.format(self._unstepped, self._calls)
        if self._empty >= EMPTY_STEPS:
            yield "no_tokens", _EMPTY.format(self._empty)

    # --- steps that no hook reports ----------------------------------------------------------------------------------
    def _was_written(self) -> bool:
        """Return whether tensors were written in place since the last call, using torch's version counters.

        It detects a step whose hooks were removed (torch.compile does so in some versions of torch) and a manual step,
        however few values it changed.
        """
        return self._written or (self._writes is not None and self._writes != self._count_writes())

    def _count_writes(self, tensors: int | None = None) -> int:
        return sum(map(_version, self._writable[:tensors]))

    def _moved(self) -> bool:
        """Return whether the model has changed without a counted write: through `.data`, or by a replayed graph.

        Once it has changed WINDOW_CALLS times in a row, each call counts as a step: comparing waits for the device.
        """
        if self._since_seen < TRUSTED_CALLS:
            return False
        if self._moving == WINDOW_CALLS:
            return True
        moved = self._sample is not None and not torch.equal(self._take_sample(), self._sample)
        self._moving = self._moving + 1 if moved else 0
        return moved

    def _take_sample(self) -> Tensor:
        # Convert on the host, because MPS has no float64.
        return torch.cat([sample_of(tensor, SAMPLED_ELEMENTS).cpu().double() for tensor in self._sampled])


def _gradients_live(parameters: Iterable[Tensor]) -> bool:
    """Return whether there are gradients, all finite and not all zero, from which a later optimizer step may learn.

    Waits for their devices.
    """
    gradients = [own_part(parameter.grad) for parameter in parameters if parameter.grad is not None]
    dense = [gradient.coalesce().values() if gradient.is_sparse else gradient for gradient in gradients]
    filled = [values for values in dense if values.numel()]
    return bool(filled) and 0 < float(torch.nn.utils.get_total_norm(filled, math.inf)) < math.inf


_SKIPPED = (
    "{0} of the last {1} calls to session.step() had no optimizer step before them and no usable gradients (a "
    "gradient scaler or the script skipped the step): they are not counted and their tokens are not merged; lower the "
    "loss scale, or train in bf16"
)
_MICRO = (
    "{0} of the last {1} calls to session.step() had no optimizer step before them: they are not counted as steps, "
    "and their tokens count toward the next step; call session.step() once per optimizer step, with the tokens of all "
    "its micro-batches"
)
_EMPTY = (
    "the last {0} steps had tokens=0, so none of this learner's work is merged; pass the number of tokens (or "
    "samples) in each step to session.step(tokens=...)"
)
