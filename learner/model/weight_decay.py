"""Tracks how much of each delta is weight decay, so that the syncer does not lengthen it (docs/method/merge.md).

A step with decoupled weight decay multiplies a tensor by 1 - lr * weight_decay (arXiv 1711.05101). So after 24 steps
with a rate of 0.01 and a coefficient of 0.1, the delta contains 1 - 0.999^24 = 2.4% of the tensor's weights. The
learner leaves that share out of the delta (`encode_answer`), and the syncer adds the learners' mean after flattening.

If that share is too small, the rest of the decay is merged like any other update. If it is too large, the merge makes
the tensor grow. So where the true share may be smaller, this module reports none.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from ...common.net.messages import MAX_DECAY_SHARES
from ...common.tensors.device import is_asynchronous
from .local_model import LocalModel

L2_OPTIMIZERS = ("adagrad", "adamax", "rmsprop", "sgd")
"""Parts of the names of optimizers whose `weight_decay` is an L2 penalty. It belongs to the loss, so it is merged with
the gradients: lengthening only those would move the minimum."""
RESCALING_OPTIMIZERS = ("adadelta", "dadapt", "lamb", "lars", "prodigy", "schedulefree")
"""The same for optimizers that multiply `lr` by a factor of their own, which is often far below 1."""
GroupStep = tuple[Any, float, list[Tensor]]
"""One step of a parameter group: its learning rate, its weight decay, and the tensors that were updated."""


def has_other_decay(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether the name of an optimizer's class, or of a base class, shows that it does not decay like AdamW."""
    names = [base.__name__.lower() for base in type(optimizer).__mro__]
    is_old_adam = names[0] == "adam" and "decoupled_weight_decay" not in optimizer.param_groups[0]  # PyTorch 2.6
    return is_old_adam or any(part in name for name in names for part in L2_OPTIMIZERS + RESCALING_OPTIMIZERS)


def decoupled_decay(group: Mapping[str, Any]) -> float:
    """Return a group's `weight_decay` if a step multiplies its tensors by 1 - lr * weight_decay, and otherwise 0."""
    is_sgd = "dampening" in group  # a wrapper has a name of its own, but shares the groups of its optimizer
    is_decoupled = group.get("decoupled_weight_decay", group.get("weight_decouple", not is_sgd))
    is_rescaled = group.get("scale_parameter")  # an option of Adafactor
    coefficient = group.get("weight_decay")
    if is_rescaled or not is_decoupled or not isinstance(coefficient, int | float):
        return 0.0
    return coefficient


@dataclass
class _OptimizerStep:
    """An optimizer's latest step."""

    is_tracked: bool
    groups: Sequence[GroupStep] = ()
    """Its groups with weight decay; empty once they have been counted."""
    host_rates: dict[int, Tensor] = field(default_factory=dict)
    """Pinned copies of the rates that are on an accelerator, by the position in `groups`."""

    def rate(self, position: int) -> float:
        """Return a group's learning rate, or 0 if it has none. A tensor may hold a neighboring step's rate."""
        rate, _, _ = self.groups[position]
        if not (isinstance(rate, Tensor) and rate.numel() == 1):
            return rate if isinstance(rate, int | float) else 0.0
        if not is_asynchronous(rate.device):
            return float(rate.detach())
        if position not in self.host_rates:
            self.host_rates[position] = torch.zeros((), dtype=rate.dtype, device="cpu", pin_memory=True)
        # The copy is only queued, so this reads the latest one that has arrived.
        return float(self.host_rates[position].copy_(rate.detach().reshape(()), non_blocking=True))


class DecayTracker:
    """Sums log(1 - lr * weight_decay) for each tensor, over the steps of its fragment's next delta. Not thread-safe."""

    def __init__(self, local_model: LocalModel) -> None:
        # Rounding to 16 bits may undo a decay of up to 0.2% per step, so such tensors get no key, and no share.
        self._keys = [
            [id(entry.source) if entry.source.itemsize > 2 else None for entry in local_model.entries(fragment)]
            for fragment in local_model.plan.fragments
        ]
        self._totals = defaultdict[int | None, float](float)
        """The sum since the join, by the id of the tensor."""
        self._at_start = [self._sums(fragment.index) for fragment in local_model.plan.fragments]
        self._at_capture = list(self._at_start)
        """Each fragment's sums where its next delta starts (`_at_start`), and at its last capture."""
        self._steps: dict[int, _OptimizerStep] = {}

    def add_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        self._steps[id(optimizer)] = _OptimizerStep(is_tracked=not has_other_decay(optimizer))

    def saw_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Record an optimizer's step, while its gradients still exist. A tensor without one is not decayed.

        torch.compile traces this method. It only sets an attribute: updating a sum or a dict would recompile it.
        """
        step = self._steps[id(optimizer)]
        groups = []
        for group in optimizer.param_groups:
            if step.is_tracked and (coefficient := decoupled_decay(group)):
                updated = [tensor for tensor in group["params"] if tensor.grad is not None]
                groups.append((group.get("lr"), coefficient, updated))
        step.groups = groups

    def end_step(self, ramp: float) -> None:
        """Add the step's decay to the sums. Each tensor counts once, because a wrapper repeats its optimizer's step.

        `ramp` is a late learner's warm-up factor, which join_epochs() applies without leaving it in the groups.
        """
        terms: dict[int, float] = {}
        for step in self._steps.values():
            for position, (_, coefficient, updated) in enumerate(step.groups):
                decay = step.rate(position) * ramp * coefficient
                if 0 < decay < 1:
                    terms |= dict.fromkeys(map(id, updated), math.log1p(-decay))
            step.groups = ()
        for tensor_id, term in terms.items():
            self._totals[tensor_id] += term

    def capture(self, fragment: int) -> tuple[float, ...]:
        """Return `Delta.decay_shares` for a copy of the fragment that is made now."""
        sums = self._at_capture[fragment] = self._sums(fragment)
        shares = tuple(-math.expm1(end - start) for start, end in zip(self._at_start[fragment], sums, strict=True))
        return shares if any(shares) and len(shares) <= MAX_DECAY_SHARES else ()

    def adopted(self, fragment: int, *, keeps_progress: bool) -> None:
        """Start the fragment's next delta: at its last capture if the steps since then were kept, and otherwise now."""
        self._at_start[fragment] = self._at_capture[fragment] if keeps_progress else self._sums(fragment)

    def _sums(self, fragment: int) -> list[float]:
        return [self._totals[key] for key in self._keys[fragment]]
