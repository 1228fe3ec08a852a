"""Learning rate of a trainer with a schedule of its own: it follows the run instead of the trainer's steps."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor
from torch.optim import SGD, Optimizer
from torch.optim.lr_scheduler import (
    CosineAnnealingWarmRestarts,
    LambdaLR,
    LRScheduler,
    OneCycleLR,
    ReduceLROnPlateau,
    SequentialLR,
)

from ..common.log import get_logger
from ..learner.session import Session

log = get_logger("learner")


def steps_in_run(scheduler: Any, session: Session, max_steps: float, frequency: int = 1) -> float:
    """Return how many steps of a user's schedule, stepped every `frequency` optimizer steps, the run spans.

    The schedule is read at the global step. The exception is one that was built for roughly `max_steps`: that
    limit is far beyond the end of the run, so the schedule might never leave its warm-up.
    """
    length, run, limit = _length(scheduler), session.settings.steps / frequency, max_steps / frequency
    return length if abs(length - limit) < min(limit / 2, abs(length - run)) else run


def _length(scheduler: Any) -> float:
    """The number of steps that a schedule of torch or transformers was built for; NaN if it does not say."""
    fields = vars(scheduler)
    if isinstance(scheduler, SequentialLR):
        return float(max(fields["_milestones"], default=0) + _length(fields["_schedulers"][-1]))
    if isinstance(scheduler, LambdaLR):
        fields = getattr(scheduler.lr_lambdas[0], "keywords", {})
    if "num_stable_steps" in fields:
        return float(sum(fields[f"num_{phase}_steps"] for phase in ("warmup", "stable", "decay")))
    names = ("total_steps", "total_iters", "T_max", "num_training_steps")
    return next((fields[name] for name in names if fields.get(name)), math.nan)


def follow_run(scheduler: Any, session: Session, steps: float) -> Callable[[], None]:
    """Make the learning rate follow the run: that of `scheduler`, made for `steps` steps, at the run's progress.

    Returns the function that sets it; call it after each step of the scheduler. The rate also warms up after a join in
    mid-run (see Session.ramp). A schedule that depends on more than its step, or has infinite `steps`, is left as it
    is, and a warning says so.
    """
    options_after = _options(scheduler) if math.isfinite(steps) else None
    if options_after is None:
        log.warning("schedule_is_local", learner=session.name, schedule=type(scheduler).__name__, sentence=_LOCAL)
        return lambda: None
    if isinstance(scheduler, LambdaLR) and steps >= 2:
        first, middle, last = (scheduler.lr_lambdas[0](int(step)) for step in (0, (steps - 1) / 2, steps - 1))
        if first < middle < last:
            log.warning("schedule_never_peaks", learner=session.name, steps=round(steps), sentence=_WARMING)

    def set_rates() -> None:
        groups, ramp = scheduler.optimizer.param_groups, session.ramp
        step = round(session.progress.fraction * steps)
        if isinstance(scheduler, OneCycleLR):  # it raises past its last step, which a fast learner would reach
            step = scheduler.last_epoch = min(step, scheduler.total_steps - 1)
        for group, options in zip(groups, options_after(step), strict=True):
            rate = ramp * options["lr"]
            if isinstance(group["lr"], Tensor):
                rate = group["lr"].fill_(rate)  # a compiled optimizer reads this tensor
            group.update(options, lr=rate)
        scheduler._last_lr = [group["lr"] for group in groups]  # noqa: SLF001 - what trainers log

    set_rates()
    return set_rates


def _options(scheduler: Any) -> Callable[[int], Sequence[dict[str, Any]]] | None:
    """Function from a step, called with rising steps only, to what the schedule sets in each group of the optimizer;
    None if that depends on more than the step.
    """
    if isinstance(scheduler, LambdaLR):
        functions = list(zip(scheduler.base_lrs, scheduler.lr_lambdas, strict=True))
        return lambda step: [{"lr": rate * factor(step)} for rate, factor in functions]
    if not isinstance(scheduler, LRScheduler) or isinstance(scheduler, ReduceLROnPlateau):
        return None
    if not hasattr(scheduler, "last_epoch"):  # as a ChainedScheduler
        return None
    ahead = deepcopy(scheduler, {id(scheduler.optimizer): _without_weights(scheduler.optimizer)})
    if ahead.last_epoch > 0:  # restored from a checkpoint, whose step is local but whose rate is the run's
        _rewind(ahead)

    def after(step: int) -> Sequence[dict[str, Any]]:
        while ahead.last_epoch < step:
            ahead.step()
        return [{name: each[name] for name in _SCHEDULED if name in each} for each in ahead.optimizer.param_groups]

    return after


def _rewind(scheduler: Any) -> None:
    """Return a schedule to its first step."""
    for group in scheduler.optimizer.param_groups:
        group["lr"] = float(group["initial_lr"])
    if isinstance(scheduler, SequentialLR):
        scheduler.last_epoch = 0
        for part in reversed(vars(scheduler)["_schedulers"]):  # the first part sets the rate last
            _rewind(part)
    else:
        scheduler.last_epoch = -1
        if isinstance(scheduler, CosineAnnealingWarmRestarts):
            scheduler.T_i = scheduler.T_0
        scheduler._initial_step()  # noqa: SLF001 - what the constructor does


def _without_weights(optimizer: Optimizer) -> Optimizer:
    """An optimizer with the same options, for a copy of its schedule."""
    copy = SGD([{"params": [torch.zeros(())]} for _ in optimizer.param_groups])
    LambdaLR(copy, lambda _: 1.0)  # schedules warn of an optimizer that had none, or has not stepped
    copy.step()
    for group, original in zip(copy.param_groups, optimizer.param_groups, strict=True):
        group.update({name: deepcopy(value) for name, value in original.items() if name != "params"})
    return copy


_SCHEDULED = ("lr", "betas", "momentum")
"""Options that schedules of torch change."""
_WARMING = (
    "the learning rate is still warming up when the run ends; build the schedule for the run's --steps instead of the "
    "trainer's max_steps"
)
_LOCAL = (
    "the learning rate follows this learner's own steps and not the run, so learners that joined at other times train "
    "at other rates; use a schedule that depends only on the step and is stepped after each one"
)
