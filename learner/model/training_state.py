"""State of optimizers and random generators, in a form that torch.distributed.checkpoint can load and reshard.

That library loads only the keys that a state dict already has. So the keys here never depend on training progress,
and values of varying structure are tuples, which it treats as single values.
"""

from __future__ import annotations

import random
from collections import OrderedDict, defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from typing import Any

import numpy as np
import torch
from torch.optim import Optimizer
from torch.utils._python_dispatch import TorchDispatchMode

from ...common.errors import SettingError
from ...common.tensors import device as devices
from .shards import in_mesh, is_strided
from .tensors import TensorEntry

_WRAPPERS = ("AcceleratedOptimizer", "LightningOptimizer", "FabricOptimizer")
_NOT_SAVED = ("params", "param_names", "lr", "initial_lr")
"""Keys of a parameter group that are not saved. The learning rate follows the run, which continues meanwhile."""


def unwrapped(optimizer: Any) -> Any:
    """Return the optimizer without the wrapper of accelerate or Lightning, which has no state of its own."""
    is_wrapper = any(base.__name__.endswith(_WRAPPERS) for base in type(optimizer).__mro__)
    return unwrapped(optimizer.optimizer) if is_wrapper else optimizer


class OptimizerState:
    """Reads and writes the state of one optimizer by parameter name."""

    def __init__(self, optimizer: Any, entries: Sequence[TensorEntry], rank_key: str) -> None:
        """`rank_key` names this rank and the number of ranks, for an optimizer that shards its own state."""
        if not isinstance(optimizer, Optimizer) or any(isinstance(v, Optimizer) for v in vars(optimizer).values()):
            raise SettingError(
                f"the session cannot read the state of a {type(optimizer).__name__}; save that optimizer's own "
                "state_dict(), and load it before join()"
            )
        self._optimizer: Optimizer = optimizer
        self._rank_key = rank_key
        names = {id(source): entry.name for entry in entries if entry.kind == "trainable" for source in entry.sources}
        self._names = {p: names[id(p)] for group in optimizer.param_groups for p in group["params"] if id(p) in names}

    def state_dict(self) -> dict[str, Any]:
        optimizer = self._optimizer
        state = {name: dict(optimizer.state[p]) for p, name in self._names.items() if optimizer.state.get(p)}
        saved = {
            "structure": self._structure(),
            "groups": tuple({k: v for k, v in g.items() if k not in _NOT_SAVED} for g in optimizer.param_groups),
            "initialized": tuple([name, list(values)] for name, values in state.items()),
        }
        if _may_shard_its_state(optimizer):  # under equal keys, a checkpoint would keep only one rank's values
            return {"by_rank": {self._rank_key: (saved | {"state": state},)}}
        return saved | {"state": self._placeholders() | state}

    def _own_part(self, saved: Mapping[str, Any]) -> Mapping[str, Any]:
        if "by_rank" not in saved:
            return saved
        if self._rank_key not in saved["by_rank"]:
            raise SettingError(
                f"{type(self._optimizer).__name__} keeps a different state on each rank, and the saved one is not that "
                f"of {self._rank_key}; save session.state_dict() on every rank, and load it on as many ranks"
            )
        own: Mapping[str, Any] = saved["by_rank"][self._rank_key][0]
        return own

    def problem_with(self, saved: Mapping[str, Any]) -> str:
        """Return why `saved` cannot be loaded, or an empty string."""
        saved = self._own_part(saved)
        if saved["structure"] != self._structure():
            return "it has a different optimizer, different parameter groups or a different tensor-parallel layout"
        missing = (
            f"{k} of {n}" for n, keys in saved["initialized"] for k in keys if k not in saved["state"].get(n, ())
        )
        return next((f"the optimizer's {what} was not loaded" for what in missing), "")

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        saved = self._own_part(saved)
        own = self._optimizer.state_dict()
        state = {}
        initialized = dict(saved["initialized"])
        for group, packed, options in zip(
            self._optimizer.param_groups, own["param_groups"], saved["groups"], strict=True
        ):
            packed.update(options)
            for parameter, index in zip(group["params"], packed["params"], strict=True):
                if (name := self._names.get(parameter)) in initialized:
                    state[index] = {key: saved["state"][name][key] for key in initialized[name]}
        self._optimizer.load_state_dict(own | {"state": state})

    def _structure(self) -> str:
        groups = [sorted(self._names.get(p, "") for p in group["params"]) for group in self._optimizer.param_groups]
        # Resharding would permute interleaved shards, which torch.distributed.checkpoint saves as one block.
        strided = sorted((n, p.device_mesh.shape, p.placements) for p, n in self._names.items() if is_strided(p))
        return repr((type(self._optimizer).__name__, groups, strided))

    def _placeholders(self) -> dict[str, Any]:
        """Create state for the parameters that have none yet, by stepping a copy of the optimizer on zeros."""
        optimizer = self._optimizer
        zeros = {p: torch.zeros_like(p).requires_grad_() for p in self._names if not optimizer.state.get(p)}
        if not zeros:
            return {}
        copy = _copy_with(optimizer, zeros)
        # A step may need a closure or sparse gradients. If a placeholder is missed later, `problem_with` reports it.
        with suppress(Exception):
            type(optimizer).step(copy)  # a scheduler binds the instance's own `step` to the original
        return {self._names[p]: copy.state[tensor] for p, tensor in zeros.items()}


def _copy_with(optimizer: Optimizer, stand_ins: Mapping[Any, torch.Tensor]) -> Optimizer:
    """Return a copy of an optimizer without state or hooks, which holds the `stand_ins` of some of its parameters."""
    for tensor in stand_ins.values():
        tensor.grad = torch.zeros_like(tensor)
    copy = object.__new__(type(optimizer))
    vars(copy).update({k: OrderedDict() if k.endswith("_hooks") else v for k, v in vars(optimizer).items()})
    copy.state = defaultdict(dict)
    copy.param_groups = [
        deepcopy(group | {"params": None}) | {"params": [stand_ins[p] for p in group["params"] if p in stand_ins]}
        for group in optimizer.param_groups
    ]
    return copy


class _WithoutCollectives(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Raises RuntimeError in place of any communication between ranks."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if "c10d" in func.namespace:
            raise RuntimeError(f"{func} needs the other ranks")
        return func(*args, **(kwargs or {}))


def _may_shard_its_state(optimizer: Optimizer) -> bool:
    """Return whether the ranks may hold different plain tensors under the same names, as in ZeRO.

    Such an optimizer cannot step without the other ranks. This is tried on a copy with a few small parameters, so the
    result does not depend on whether the optimizer has any state yet.
    """
    groups = [group["params"] for group in optimizer.param_groups if group["params"]]
    has_dtensors = any(hasattr(p, "device_mesh") for parameters in groups for p in parameters)
    if not in_mesh() or has_dtensors or type(optimizer).__module__.startswith("torch.optim."):
        return False
    smallest = (min(parameters, key=torch.numel) for parameters in groups)
    copy = _copy_with(optimizer, {p: torch.zeros_like(p).requires_grad_() for p in smallest})
    try:
        with _WithoutCollectives():  # type: ignore[no-untyped-call]
            type(optimizer).step(copy)
    except Exception:  # noqa: BLE001 whatever the cause, a state for each rank is correct
        return True
    return False


def rng_state(device: torch.device) -> tuple[Any, ...]:
    """Return the state of the global generators of Python, NumPy, PyTorch and, if it is a GPU, `device`."""
    legacy: Any = np.random.get_state()  # noqa: NPY002 - the generator that scripts use
    numpy = [each.tolist() if isinstance(each, np.ndarray) else each for each in legacy]
    return random.getstate(), numpy, torch.get_rng_state(), devices.get_rng_state(device)


def set_rng_state(state: Sequence[Any], device: torch.device) -> None:
    (version, words, gaussian), numpy, cpu, accelerator = state
    random.setstate((version, tuple(words), gaussian))
    np.random.set_state(tuple(numpy))  # noqa: NPY002
    torch.set_rng_state(cpu.cpu())
    devices.set_rng_state(accelerator, device)
