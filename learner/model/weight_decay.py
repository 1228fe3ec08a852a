"""Tracks how much of each delta is weight decay, so that the syncer does not lengthen it (docs/method/merge.md).

A step with decoupled weight decay multiplies a tensor by 1 - lr * weight_decay (arXiv 1711.05101). So after 24 steps
with a rate of 0.01 and a coefficient of 0.1, the delta contains 1 - 0.999^24 = 2.4% of the tensor's weights. The
learner leaves that share out of the delta (`encode_answer`), and the syncer adds the learners' mean after flattening.

If that share is too small, the rest of the decay is merged like any other update. If it is too large, the merge makes
the tensor grow. So where the true share is known to be smaller, this module reports none.
"""

from __future__ import annotations

import math
from collections import defaultdict
from typing import Any

import torch
from torch import Tensor

from ...common.net.messages import MAX_DECAY_SHARES
from ...common.tensors.device import is_asynchronous
from .local_model import LocalModel

RESCALING_OPTIMIZERS = ("adadelta", "dadapt", "lamb", "lars", "prodigy", "schedulefree")
"""Parts of the names of optimizers that multiply `lr` by a factor of their own, which is often far below 1."""
GroupStep = tuple[Any, float, list[Tensor]]
"""One step of a parameter group: its learning rate, its weight decay, and the tensors that were updated."""


class DecayTracker:
    """Sums log(1 - lr * weight_decay) for each tensor, over the steps of its fragment's next delta. Not thread-safe."""

    def __init__(self, local_model: LocalModel) -> None:
        self._tensor_ids = [
            [id(entry.source) for entry in local_model.entries(fragment)] for fragment in local_model.plan.fragments
        ]
        self._totals = defaultdict[int, float](float)
        """The sum since the join, by the id of the tensor."""
        self._at_start = [self._sums(fragment.index) for fragment in local_model.plan.fragments]
        self._at_capture = list(self._at_start)
        """Each fragment's sums where its next delta starts (`_at_start`), and at its last capture."""
        self._stepped: dict[int, list[GroupStep]] = {}
        """The groups of the current step, by the id of their optimizer."""
        self._host_rates: dict[tuple[int, int], Tensor] = {}
        """Pinned copies of the rates that are on an accelerator, by the optimizer's id and the group's position."""

    def saw_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Record an optimizer's step, while its gradients still exist. A tensor without one is not decayed.

        torch.compile traces this method. It only stores references, because a running sum would recompile each step.
        """
        name = type(optimizer).__name__.lower()
        if any(part in name for part in RESCALING_OPTIMIZERS):
            return
        groups = []
        for group in optimizer.param_groups:
            coefficient = group.get("weight_decay")
            is_rescaled = group.get("scale_parameter")  # an option of Adafactor
            if isinstance(coefficient, int | float) and coefficient and not is_rescaled:
                # Rounding to 16 bits may undo a decay of up to 0.2% per step.
                updated = [tensor for tensor in group["params"] if tensor.grad is not None and tensor.itemsize > 2]
                groups.append((group.get("lr"), coefficient, updated))
        self._stepped[id(optimizer)] = groups

    def end_step(self, ramp: float) -> None:
        """Add the step's decay to the sums. Each tensor counts once, because a wrapper repeats its optimizer's step.

        `ramp` is a late learner's warm-up factor, which join_epochs() applies without leaving it in the groups.
        """
        terms: dict[int, float] = {}
        for optimizer_id, groups in self._stepped.items():
            for position, (rate, coefficient, updated) in enumerate(groups):
                decay = self._read_rate(rate, (optimizer_id, position)) * ramp * coefficient
                if 0 < decay < 1:
                    terms |= dict.fromkeys(map(id, updated), math.log1p(-decay))
        self._stepped.clear()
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
        return [self._totals[tensor_id] for tensor_id in self._tensor_ids[fragment]]

    def _read_rate(self, rate: object, key: tuple[int, int]) -> float:
        """Return a group's learning rate, or 0 if it has none. A tensor may hold a neighboring step's rate."""
        if not (isinstance(rate, Tensor) and rate.numel() == 1):
            return rate if isinstance(rate, int | float) else 0.0
        if not is_asynchronous(rate.device):
            return float(rate.detach())
        if key not in self._host_rates:
            self._host_rates[key] = torch.zeros((), dtype=rate.dtype, device="cpu", pin_memory=True)
        # The copy is only queued, so this reads the latest one that has arrived.
        return float(self._host_rates[key].copy_(rate.detach().reshape(()), non_blocking=True))
