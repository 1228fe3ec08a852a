"""Makes a trainer's learning-rate schedule follow the run's progress instead of the trainer's own steps."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from copy import deepcopy
from functools import cache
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

from ..common.config import ENDLESS_STEPS
from ..learner.lr_scaling import find_peak, schedule_fraction
from ..learner.session import Session

SAMPLES = 1000
"""The number of points at which a learning rate schedule is tabulated, in order to delay its decay.

The position in a delayed decay moves backward when learners join, but a scheduler can only step forward.
"""


def follow_run(scheduler: Any, session: Session, steps: int, period: float = 1) -> Callable[..., None] | None:
    """Set the learning rate to what the script would use at the run's progress.

    As with Session.learning_rate(), the rate also warms up after a mid-run join, and decays later if learners share
    the epochs. A schedule that depends on more than its step is left as it is.

    Args:
        scheduler: The script's scheduler.
        session: The learner's session.
        steps: The script's length in optimizer steps, which is scaled to the run's.
        period: Optimizer steps per step of the scheduler; infinite if unknown.

    Returns:
        The function that sets the rate. Call it after each step of the scheduler. With `advance=False`, it restores the
        rate that it set last. None if the schedule is left as it is.
    """
    options_after = _options(scheduler)
    preview = _options(scheduler)
    if options_after is None or preview is None or math.isinf(period):
        return None
    step = 0
    factor = 1.0
    scheduled: Sequence[dict[str, Any]] = ()

    def scheduler_step(fraction: float) -> int:
        # Halfway through the run, a script of 1,000 steps is at its step 500. If it steps the scheduler once per epoch
        # of 100 steps, that is the scheduler's step 5.
        result = int(min(round(fraction * steps), steps - 1) // period)
        return min(result, scheduler.total_steps - 1) if isinstance(scheduler, OneCycleLR) else result

    @cache  # not computed for a lone learner, because it may step through the whole schedule
    def table_and_peak() -> tuple[list[Sequence[dict[str, Any]]], float]:
        table = [deepcopy(preview(scheduler_step(sample / SAMPLES))) for sample in range(SAMPLES + 1)]
        return table, find_peak(lambda fraction: sum(float(each["lr"]) for each in table[round(fraction * SAMPLES)]))

    def rate_at(fraction: float) -> float:
        table, _ = table_and_peak()
        return sum(float(each["lr"]) for each in table[round(fraction * SAMPLES)])

    def set_rates(*, advance: bool = True) -> None:
        nonlocal step, factor, scheduled
        groups = scheduler.optimizer.param_groups
        if advance:
            progress = session.progress
            # A time limit would compress an endless schedule into the run, and replay a billion steps of it.
            step = scheduler_step(progress.exact / steps if steps == ENDLESS_STEPS else progress.fraction)
            scheduled = options_after(step)
            if progress.delay:
                table, peak = table_and_peak()
                if progress.fraction > peak:
                    scheduled = table[round(schedule_fraction(progress, peak) * SAMPLES)]
            factor = session.learning_rate(lambda _: 1.0)  # the ramp; the call also reports that the rule is in use
            session.adapter.declare_schedule(rate_at)
        if isinstance(scheduler, OneCycleLR | LambdaLR):  # it may raise if a fast learner steps it past its end
            scheduler.last_epoch = step
        for group, options in zip(groups, scheduled, strict=True):
            rate = factor * options["lr"]
            if isinstance(group["lr"], Tensor):
                rate = group["lr"].fill_(rate)  # a compiled optimizer reads this tensor
            group.update(options, lr=rate)
        scheduler._last_lr = [group["lr"] for group in groups]  # noqa: SLF001 - what trainers log

    set_rates()
    return set_rates


class RateWatch:
    """Notices when a script changes the rates or the groups of a scheduler's optimizer, as in a manual warm-up.

    Args:
        scheduler: The script's scheduler.
        period: Optimizer steps per step of the scheduler.
        ramp: The `session.adapter.ramp` that the current rates include.
    """

    def __init__(self, scheduler: Any, period: float, ramp: float) -> None:
        self.scheduler = scheduler
        self._optimizer = scheduler.optimizer
        # Such a scheduler overwrites the script's rates after each step, even without a run.
        self._discards_changes = period == 1 and isinstance(scheduler, LambdaLR | OneCycleLR)
        self.record(ramp)

    def record(self, ramp: float) -> None:
        """Accept the current rates, which the run or the scheduler has set."""
        self._recorded = self._rates()
        self._ramp = ramp

    @property
    def has_changed(self) -> bool:
        """Whether the script has made a change since record() that outlasts the current step."""
        if self._discards_changes:
            return len(self._rates()) != len(self._recorded)
        # Lists compare by identity first, so usually no tensor is read. A loop may step its scheduler at any time.
        return self._rates() not in (self._recorded, self.scheduler.get_last_lr())

    def undo_ramp(self) -> None:
        """Remove a late joiner's warm-up from the rates that the script has not set, since schedulers build on them."""
        for group, recorded in zip(self._optimizer.param_groups, self._recorded, strict=False):
            if group["lr"] is recorded:
                group["lr"] /= self._ramp

    def _rates(self) -> list[float | Tensor]:
        return [group["lr"] for group in self._optimizer.param_groups]


def _options(scheduler: Any) -> Callable[[int], Sequence[dict[str, Any]]] | None:
    """Return a function that maps a step to the scheduled options of each parameter group.

    Going back replays the schedule from its start. Returns None if the schedule depends on more than the step.
    """
    if isinstance(scheduler, LambdaLR):
        functions = list(zip(scheduler.base_lrs, scheduler.lr_lambdas, strict=True))
        return lambda step: [{"lr": rate * factor(step)} for rate, factor in functions]
    if not isinstance(scheduler, LRScheduler) or isinstance(scheduler, ReduceLROnPlateau):
        return None
    if not hasattr(scheduler, "last_epoch"):  # for example, a ChainedScheduler
        return None
    ahead = deepcopy(scheduler, {id(scheduler.optimizer): _without_weights(scheduler.optimizer)})
    if ahead.last_epoch > 0:  # restored from a checkpoint, whose step is local but whose rate is the run's
        _rewind(ahead)

    def after(step: int) -> Sequence[dict[str, Any]]:
        if step < ahead.last_epoch:  # the run's progress was overestimated, or the model was rolled back
            _rewind(ahead)
        while ahead.last_epoch < step:
            ahead.step()
        return [{name: each[name] for name in _SCHEDULED if name in each} for each in ahead.optimizer.param_groups]

    return after


def _rewind(scheduler: Any) -> None:
    """Reset a scheduler to its first step, in place."""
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
    """Return a dummy optimizer with the same options, to drive a copy of the schedule."""
    copy = SGD([{"params": [torch.zeros(())]} for _ in optimizer.param_groups])
    LambdaLR(copy, lambda _: 1.0)  # schedulers warn if the optimizer never had one, or has not stepped
    copy.step()
    for group, original in zip(copy.param_groups, optimizer.param_groups, strict=True):
        group.update({name: deepcopy(value) for name, value in original.items() if name != "params"})
    return copy


_SCHEDULED = ("lr", "betas", "momentum")
"""The optimizer options that torch's schedulers change."""
