"""Decides which parameters a trainer's run trains. That is fixed at the join, and may differ from `requires_grad`."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import Tensor, nn
from torch.optim import SGD, Optimizer

from ..learner.model.optimizer_groups import Optimizers, as_list
from ..learner.model.tensors import WithParameters


def with_outside_parameters(model: nn.Module, optimizer: Optimizers, trainer: Any) -> nn.Module:
    """Return `model` together with the parameters that the optimizer trains outside it, such as a loss's weights."""
    inside = set(model.parameters())
    held = _held_by(optimizer)
    outside = [each for each in held if isinstance(each, nn.Parameter) and each.requires_grad and each not in inside]
    if not outside:
        return model
    names: dict[Tensor, str] = {}
    for attribute, value in vars(trainer).items():
        if isinstance(value, nn.Module):
            names |= {parameter: name for name, parameter in value.named_parameters(attribute)}
    named = {f"trainer.{names.get(each, f'parameter_{index}')}": each for index, each in enumerate(outside)}
    return WithParameters(model, named)


def without_optimizer(model: nn.Module, optimizer: Optimizers) -> dict[Tensor, str]:
    """Return the parameters that no optimizer holds, with their names.

    Returns none if an optimizer holds tensors outside the script's model. Those may be stale or master copies of these
    parameters, which join() must refuse.
    """
    held = set(_held_by(optimizer))
    may_hold_copies = isinstance(model, WithParameters) or not held <= set(model.parameters())
    return {} if may_hold_copies else {each: name for name, each in model.named_parameters() if each not in held}


def placeholder_for(parameters: Collection[Tensor]) -> list[Optimizer]:
    """Return an optimizer to show join() in place of the one that receives these parameters later, if there are any."""
    return [SGD(list(parameters), lr=0.0)] if parameters else []


@contextmanager
def requiring_grad(parameters: Iterable[Tensor], *, value: bool) -> Iterator[None]:
    """Temporarily set `requires_grad`. A lasting change would alter gradient clipping, and make DDP fail."""
    with ExitStack() as restore:
        for each in parameters:
            restore.callback(each.requires_grad_, each.requires_grad)
            each.requires_grad_(value)
        yield


def _held_by(optimizer: Optimizers) -> list[Tensor]:
    return [tensor for each in as_list(optimizer) for group in each.param_groups for tensor in group["params"]]
