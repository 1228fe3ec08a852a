"""Outer optimizers, which update the global model with merged outer gradients (arXiv 2604.21428, section 3).

To add one, see docs/method/extending.md.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from concurrent.futures import Executor
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from ...common.config import RunSettings
from ...common.errors import Malformed, SettingError
from ...common.tensors import kernels
from ...common.tensors.codec import CODECS, Codec, slabs
from ...common.tensors.flat_vectors import check_range, new_vector
from ...common.tensors.fragments import ALIGN, Fragment
from .parallel import even_cuts, run_tasks

State = Mapping[str, Tensor]
"""An optimizer's tensors for one fragment, keyed by their names in checkpoints."""


class EncodedStep(NamedTuple):
    """An encoded outer step and the resulting state. No tensor shares memory with the previous state."""

    payload: Tensor
    """The step as learners receive it: 1-D uint8."""
    public: Tensor
    """The fragment after the step: f32, [fragment.length]. `residual` has the same shape and dtype."""
    residual: Tensor
    """The error feedback e: the part of the step that quantization dropped."""
    state: State


@dataclass(frozen=True, kw_only=True)
class OuterOptimizer(ABC):
    """An outer optimizer's hyperparameters and its step. It holds no tensors: state is passed in and returned."""

    lr: float
    momentum: float

    @abstractmethod
    def initial_state(self, public: Tensor) -> State:
        """Return a fragment's initial state, or {} if the optimizer is stateless. `public` is f32, [length]."""

    @abstractmethod
    def step(self, start: Tensor, delta: Tensor, state: State) -> tuple[Tensor, State]:
        """Take one outer step without modifying the arguments.

        The padding between tensors is zero in `start` and `delta`, and must be zero in the result.

        Args:
            start: The public fragment plus the error feedback e: f32, [length].
            delta: The merged outer gradient (anchor - theta), which points uphill like a gradient: f32, or f64 if
                learners send f32, [length].
            state: The fragment's optimizer state.

        Returns:
            The fragment after the step (f32, [length]) and the new state.
        """

    def replayed_state(self, old: Tensor, new: Tensor, state: State) -> State:  # noqa: ARG002
        """Estimate the state after a logged step from `old` to `new`. By default, the checkpoint's state is kept."""
        return state

    def encoded_step(
        self,
        fragment: Fragment,
        public: Tensor,
        residual: Tensor,
        delta: Tensor,
        state: State,
        *,
        codec: Codec,
        pool: Executor | None = None,  # noqa: ARG002 `step` need not be elementwise
    ) -> EncodedStep:
        """Take a `step` from `public + residual` and encode it with `codec`. May overwrite `delta`.

        Raises:
            Malformed: A result is not finite in f32 or in its parameter's dtype.
        """
        target, new_state = self.step(public + residual, delta, state)
        payload, new = codec.encode_step(public, target)
        for vector in (target, new):
            check_range(fragment, vector)
        if not all(tensor.isfinite().all() for tensor in new_state.values()):
            raise Malformed("nonfinite", "the outer optimizer's state")
        return EncodedStep(payload, new, target - new, new_state)


class Nesterov(OuterOptimizer):
    """SGD with Nesterov momentum, the outer optimizer of arXiv 2604.21428.

    For the merged outer gradient d and the momentum buffer b: b <- mu b + d, then Theta <- Theta - lr (d + mu b). With
    mu = 0 the optimizer is stateless.
    """

    def initial_state(self, public: Tensor) -> State:
        return {"momentum": torch.zeros_like(public)} if self.momentum else {}

    def step(self, start: Tensor, delta: Tensor, state: State) -> tuple[Tensor, State]:
        """Take one Nesterov step, computing in the dtype of `delta` and rounding once to f32.

        With an f64 delta, lr 1 and no momentum, this reproduces a single learner's parameters exactly. The `alpha`
        arguments of torch are avoided because some CPUs would fuse them and round differently.
        """
        target = torch.empty_like(start)
        new = {name: torch.empty_like(old) for name, old in state.items()}
        for part in slabs(start):
            step = delta[part]
            begin = start[part].to(delta.dtype)
            if self.momentum or state:  # keep the buffer at momentum 0 too, in case momentum rises later
                velocity = state["momentum"][part].to(delta.dtype).mul(self.momentum).add_(step)
                new["momentum"][part] = velocity
                step = velocity.mul_(self.momentum).add_(step)
            torch.sub(begin, step if self.lr == 1 else step.mul(self.lr), out=target[part])
        return target, new

    def replayed_state(self, old: Tensor, new: Tensor, state: State) -> State:
        """Recover the momentum after a logged step from `old` to `new`: b' = ((old - new) / lr + mu b) / (1 + mu).

        This is exact up to the step's quantization error, of which each later step keeps less than half.
        """
        mu = self.momentum
        return {name: (old - new).div_(self.lr).add_(b * mu).div_(1 + mu) for name, b in state.items()}

    def encoded_step(
        self,
        fragment: Fragment,
        public: Tensor,
        residual: Tensor,
        delta: Tensor,
        state: State,
        *,
        codec: Codec,
        pool: Executor | None = None,
    ) -> EncodedStep:
        """Take and encode an outer step. For int4, compiled kernels give the base method's exact result in one pass."""
        int4 = kernels.int4
        if int4 is None or codec is not CODECS["int4"] or delta.dtype != torch.float32:
            return super().encoded_step(fragment, public, residual, delta, state, codec=codec)
        # the kernel does no bounds checks
        if any(len(vector) != len(public) for vector in (residual, delta, *state.values())):
            raise ValueError(
                f"the fragment has {len(public)} elements, but its residual, delta or momentum has a different length"
            )
        payload = new_vector(codec.most_bytes(len(public)), torch.uint8)
        new = new_vector(len(public))
        tops = torch.empty(len(public) // ALIGN, dtype=torch.int32, device="cpu")
        old_velocity = state["momentum"] if self.momentum or state else public[:0]
        velocity = new_vector(len(old_velocity))
        given = (public, residual, delta, old_velocity)
        results = (velocity, payload, new, tops)
        arguments = (*(each.numpy() for each in given), self.lr, self.momentum, *(each.numpy() for each in results))
        pairs = even_cuts((len(tops) + 1) // 2)
        run_tasks(lambda begin, end: int4.check(int4.nesterov_step(*arguments, begin, end)), pairs, pool)
        check_range(fragment, tops.view(torch.float32))
        return EncodedStep(payload, new, delta, {"momentum": velocity} if state else {})


class Replacement(OuterOptimizer):
    """Replaces averaged buffers with their merged values; their deltas are measured from 0.

    This keeps a running variance non-negative, whichever outer optimizer the run uses.
    """

    def initial_state(self, public: Tensor) -> State:  # noqa: ARG002
        return {}

    def step(self, start: Tensor, delta: Tensor, state: State) -> tuple[Tensor, State]:
        return torch.sub(0.0, delta).to(start.dtype), state


OUTER_OPTIMIZERS: dict[str, type[OuterOptimizer]] = {"nesterov": Nesterov}
"""Outer optimizers by their --outer-optimizer name."""


def make_outer_optimizer(settings: RunSettings) -> OuterOptimizer:
    """Create the outer optimizer named in `settings`. Raises SettingError for an unknown name."""
    name = settings.outer_optimizer
    if name not in OUTER_OPTIMIZERS:
        raise SettingError(f"--outer-optimizer must be one of {', '.join(OUTER_OPTIMIZERS)}, not {name!r}")
    return OUTER_OPTIMIZERS[name](lr=settings.outer_lr, momentum=settings.outer_momentum)
