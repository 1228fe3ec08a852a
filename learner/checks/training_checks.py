"""Checks for non-finite losses, undone adoptions, stuck 16-bit parameters, and schedules that ignore the run."""

from __future__ import annotations

import gc
import math
import zlib
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from ...common.errors import SettingError
from ...common.printable import printable
from ...common.tensors.device import Events, is_asynchronous, is_done, record_events
from ..model.optimizer_groups import Optimizers, as_list
from ..model.tensors import own_part

SAMPLE = 1024
"""Number of elements that are sampled from a tensor to check whether its values have changed."""
LOSS_CHANGE = 1e-4
COMPARED_LOSSES = 3
COMPARED_COARSE_LOSSES = 12
"""Learners compare this many losses that differ by LOSS_CHANGE. Those in a 16-bit dtype often agree by chance."""
PENDING_LOSSES = 4


class FirstLosses:
    """Computes a checksum of a learner's first losses, which is equal for learners that train on the same batches.

    Learners start from the same weights, so their losses stay equal until the first merge. A loss may also be equal on
    any data, as with an output layer of zeros, and stay so early in a warm-up. So only losses that have moved count.

    Attributes:
        checksum: 0 until the losses are unlikely to be equal by chance.
    """

    def __init__(self) -> None:
        self.checksum = 0
        self._losses: list[float] = []

    def add(self, loss: float) -> None:
        if self.checksum or any(math.isclose(loss, each, rel_tol=LOSS_CHANGE) for each in self._losses):
            return
        self._losses.append(loss)
        is_coarse = all((math.frexp(each)[0] * 2**16).is_integer() for each in self._losses)
        if len(self._losses) >= (COMPARED_COARSE_LOSSES if is_coarse else COMPARED_LOSSES):
            self.checksum = zlib.crc32(repr(self._losses).encode())


class LossWatch:
    """Tracks the latest loss. A loss on an accelerator is copied and read asynchronously."""

    def __init__(self) -> None:
        self.value: float | None = None
        """The latest finite loss, or None if there has been none."""
        self.first = FirstLosses()
        self._pending: deque[tuple[Events, Tensor]] = deque()

    def take(self, loss: float | Tensor | None) -> bool:
        """Record a loss. Return False if it, or an earlier loss whose copy has just completed, is non-finite."""
        finite = self._arrived()
        if isinstance(loss, Tensor):
            if loss.numel() != 1 or loss.is_complex():
                raise SettingError(f"loss must be one number, not a {loss.dtype} tensor of shape {list(loss.shape)}")
            loss = loss.detach().reshape(())
            if is_asynchronous(loss.device):
                if len(self._pending) < PENDING_LOSSES:
                    host = torch.empty((), dtype=loss.dtype, device="cpu", pin_memory=True)
                    host.copy_(own_part(loss), non_blocking=True)
                    self._pending.append((record_events([loss.device]), host))
                return finite
        if loss is not None:
            finite &= self._note(_number(loss))
        return finite

    def forget_pending(self) -> None:
        """Drop the losses that are still being copied from the device, because the model has been reset since."""
        self._pending.clear()

    def _note(self, value: float) -> bool:
        if math.isfinite(value):
            self.value = value
            self.first.add(value)
        return math.isfinite(value)

    def _arrived(self) -> bool:
        finite = True
        while self._pending and is_done(self._pending[0][0]):
            finite &= self._note(float(self._pending.popleft()[1]))
        return finite


def _number(loss: float | Tensor) -> float:
    """Convert a loss of any numeric type to a float, or to infinity if it overflows."""
    try:
        return float(loss)
    except OverflowError:
        return math.inf
    except (TypeError, ValueError):
        raise SettingError(f"loss must be one number, not {printable(repr(loss)[:80])}") from None


class AdoptionCheck:
    """Checks that the run's weights, once written into the model (an adoption), are still there one step later.

    An optimizer with hidden masters, or a wrapper that gathers parameters from elsewhere, silently undoes every
    adoption. If an adoption moved the model by far more than an inner step does, then one step later the values are
    close either to the adopted ones or to the old ones. If it did not, the check is inconclusive.
    """

    CLEAR = 10.0
    """The check is conclusive only if loading the run's weights moved the model this many times as far as a step."""

    def __init__(self, tensor: Tensor) -> None:
        """Sample `tensor`, a parameter or its f32 master copy, before the run's weights first overwrite it."""
        self._tensor = tensor
        self._before = self._sample()
        self._after: Tensor | None = None
        self._next: Tensor | None = None

    def adopted(self) -> None:
        self._after = self._sample()

    def has_stale_copy(self) -> bool:
        """Return whether the adoption changed the tensor, while another parameter of the process has its old values."""
        if self._after is None or torch.equal(self._before, self._after):
            return False
        # isinstance() would read `__class__`, which makes lazy proxies load or warn.
        parameters = (found for found in gc.get_objects() if type(found) is torch.nn.Parameter)
        alike = (other for other in parameters if other.shape == self._tensor.shape and not other.is_meta)
        return any(torch.equal(sample_of(other.detach()).float().cpu(), self._before) for other in alike)

    def stepped(self) -> bool | None:
        """Check whether the weights loaded from the run have survived. Call it after each optimizer step.

        Returns:
            True if the adoption held or the check is inconclusive, False if the adoption was undone, and None if the
            check needs one more step.
        """
        if self._after is None:
            return True
        if self._next is None:
            self._next = self._sample()
            return None
        moved = float((self._after - self._before).norm())
        step = float((self._sample() - self._next).norm())
        if not moved > self.CLEAR * step:
            return True
        return bool((self._next - self._after).norm() <= (self._next - self._before).norm())

    def _sample(self) -> Tensor:
        return sample_of(self._tensor).float().cpu()


@dataclass
class _Suspect:
    """A 16-bit parameter whose updates may be lost to rounding, because its sampled values have not changed so far."""

    name: str
    tensor: Tensor
    fragments: AbstractSet[int]
    sample: Tensor

    @property
    def unmoved(self) -> bool:
        return torch.equal(self.sample, sample_of(self.tensor))


class LowPrecisionCheck:
    """Detects 16-bit parameters that never change because no higher-precision tensor accumulates their updates.

    An update smaller than half the spacing of the dtype's values is rounded away, however often it is applied.
    Adoptions do not count as changes, and steps during warm-up are ignored, because the updates may still grow.
    """

    STEPS = 32
    GRADIENT_CHECKS = 32
    """Maximum number of optimizer steps at which gradients are examined; a parameter without any is not reported."""

    def __init__(self, tensors: Sequence[tuple[str, Tensor, AbstractSet[int]]]) -> None:
        """`tensors` has (name, parameter, fragments) for each parameter that is updated in 16 bits."""
        self._suspects = [_Suspect(name, tensor, held_in, sample_of(tensor)) for name, tensor, held_in in tensors]
        self._total = len(self._suspects)
        self._steps = self._gradient_checks = 0
        self._rate: float | None = None

    @contextmanager
    def adoption(self, fragments: AbstractSet[int]) -> Iterator[None]:
        """Enclose the loading of merged `fragments` into the model, so that those writes do not count as training."""
        self._suspects = [s for s in self._suspects if s.fragments.isdisjoint(fragments) or s.unmoved]
        yield
        for suspect in self._suspects:
            if not suspect.fragments.isdisjoint(fragments):
                suspect.sample = sample_of(suspect.tensor)

    @property
    def over(self) -> bool:
        """Whether the check has ended: no parameter is still suspected of being stuck, or the warning was given."""
        return not self._suspects

    @property
    def wants_rate(self) -> bool:
        """Whether the check is still counting steps, and so needs each step's learning rate."""
        return bool(self._suspects) and self._steps < self.STEPS

    def stepped(self, rate: float | None) -> bool:
        """Call after each inner step. Returns True once, when the unchanged parameters' gradients should be examined.

        `rate` is this step's learning rate, or None if reading it would synchronize with the device.
        """
        if not self.wants_rate:
            return False
        previous, self._rate = self._rate, rate
        is_warming_up = rate is not None and previous is not None and rate > previous
        self._steps = 0 if is_warming_up else self._steps + 1
        if self._steps == self.STEPS:
            self._suspects = [s for s in self._suspects if s.unmoved]
        return self._steps == self.STEPS and bool(self._suspects)

    def verdict(self, optimizer: torch.optim.Optimizer) -> str:
        """Return a warning if parameters are stuck despite gradients, or ''. Call it right after `optimizer` steps."""
        self._gradient_checks += 1
        gradients = {
            id(tensor): tensor.grad
            for group in optimizer.param_groups
            if float(group.get("lr", 1.0)) != 0
            for tensor in group["params"]
            if tensor.grad is not None
        }
        with_gradient = [s for s in self._suspects if id(s.tensor) in gradients]
        still = [s for s in with_gradient if own_part(gradients[id(s.tensor)]).any() and s.unmoved]
        if still or self._gradient_checks >= self.GRADIENT_CHECKS:
            self._suspects = []
        if not still:
            return ""
        first = still[0]
        dtype = str(still[0].tensor.dtype).removeprefix("torch.")
        return (
            f"{len(still)} of {self._total} 16-bit parameters, starting with {first.name} ({dtype}), have not changed "
            f"in {self.STEPS} steps despite non-zero gradients: the updates are below the resolution of {dtype}; load "
            "the model in float32 and train it under autocast (bf16=True in a Trainer), or let the optimizer update "
            "float32 copies and pass them to join() as TensorOptions(masters=...)"
        )


def sample_of(tensor: Tensor, elements: int = SAMPLE) -> Tensor:
    """Return a copy of at least `elements` evenly spaced elements, or of all elements if there are fewer."""
    flat = own_part(tensor).reshape(-1)
    return flat[:: max(1, flat.numel() // elements)].clone()


class LearningRateCheck:
    """Detects a mid-run joiner whose learning rate follows its own steps instead of the run's progress."""

    FALLS = 8

    def __init__(self) -> None:
        self._last: float | None = None
        self._falls = 0

    def stepped(self, rate: float | None) -> bool:
        """Record a step's learning rate, and return whether the rate has fallen often enough to warrant a warning."""
        if rate is not None and self._last is not None and rate < self._last:
            self._falls += 1
        self._last = rate
        return self._falls >= self.FALLS


def rate_of(optimizers: Sequence[torch.optim.Optimizer]) -> float | None:
    """Return the sum of all groups' learning rates, or None if reading one would synchronize with a device."""
    total = 0.0
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            rate = group.get("lr", 0.0)
            if isinstance(rate, Tensor) and rate.device.type != "cpu":
                return None
            total += float(rate)
    return total


def moments_of(optimizer: torch.optim.Optimizer) -> Mapping[Any, Any]:
    """Return the optimizer's state by tensor: empty before the first step, or if the optimizer has no `state`."""
    return getattr(optimizer, "state", {})


@torch.no_grad()
def state_copying(tensor: Tensor, optimizer: torch.optim.Optimizer) -> str | None:
    """Return the key of an optimizer state that is close to the tensor's values, such as Lookahead's slow weights."""
    weights = sample_of(tensor).float().cpu()
    spread = (weights - weights.mean()).norm()
    for key, value in moments_of(optimizer).get(tensor, {}).items():
        if not isinstance(value, Tensor) or value.is_sparse:
            continue
        is_comparable = own_part(value).numel() == own_part(tensor).numel() >= 64  # a few values may be close by chance
        if is_comparable and (sample_of(value).float().cpu() - weights).norm() < spread / 2:
            return str(key)
    return None


@torch.no_grad()
def heal_moments(optimizer: Optimizers) -> int:
    """Zero every non-finite optimizer state tensor, which would otherwise undo a reset. Return their number."""
    healed = 0
    for each in as_list(optimizer):
        for state in moments_of(each).values():
            for value in state.values():
                if isinstance(value, Tensor) and value.is_floating_point() and not own_part(value).isfinite().all():
                    with torch.inference_mode(mode=value.is_inference()):
                        own_part(value).zero_()
                    healed += 1
    return healed
