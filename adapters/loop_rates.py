"""Keeps the learning rates of a loop over epochs in line with the run (see epoch_loop.py).

The script does not say how often it steps its scheduler, so that is observed in its first optimizer step:

* A scheduler that steps per epoch stays right by itself, because the loop skips no epoch. A learner that joins late
  only has to make up the epochs that it has missed.
* One that steps per batch follows the run's progress, as a Trainer's does, because learners' step counts differ.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from ..common.errors import SettingError
from ..common.log import get_logger
from ..learner.model.training_state import unwrapped
from .training import Training

log = get_logger("learner")


@dataclass
class _Schedule:
    """A scheduler whose rate depends only on its *position*, the number of times that it has been stepped."""

    scheduler: Any
    first_position: int
    position_before_step: int = 0
    steps_per_update: int | None = None
    """How often the script steps it for each optimizer step: 0 if it does so per epoch, and None until that is seen."""


class LoopRates:
    """Makes a script's schedulers match the run, and warms up a learner that joins in mid-run.

    Args:
        training: The session, whose `cleanup` removes the hooks.
        optimizers: The script's optimizers, without wrappers.
        scheduler: Its scheduler, a sequence of them, or None.
    """

    def __init__(self, training: Training, optimizers: Sequence[Any], scheduler: Any) -> None:
        self._training = training
        given = scheduler if isinstance(scheduler, list | tuple) else [scheduler]
        schedulers: list[Any] = [getattr(outer, "scheduler", outer) for outer in given]  # without Accelerate's wrapper
        self._schedules: dict[Any, _Schedule] = {}
        """By optimizer. If one has several schedulers, only the script knows how they combine."""
        for optimizer in optimizers:
            own = [found for found in schedulers if unwrapped(getattr(found, "optimizer", None)) is optimizer]
            if len(own) == 1 and _has_position(own[0]):
                self._schedules[optimizer] = _Schedule(own[0], own[0].last_epoch)
            training.cleanup.callback(optimizer.register_step_pre_hook(self._scale_rates).remove)
            training.cleanup.callback(optimizer.register_step_post_hook(self._restore_rates).remove)
        self._has_local_rates = len(self._schedules) < len(optimizers)
        # Every LRScheduler leaves this key, even one that the script has not passed.
        is_scheduled = any("initial_lr" in group for optimizer in optimizers for group in optimizer.param_groups)
        self._has_scheduler = scheduler is not None or is_scheduled
        self._optimizers = optimizers
        self._first_rates: list[float] | None = None
        """The rates of a late learner without a scheduler, for as long as they appear to be constant."""
        self._first_epoch = 0
        self._is_late = False
        self._is_restored = False
        self._missed_epochs = 0
        self._unscaled: list[tuple[dict[str, Any], Any]] = []

    def begin(self, epoch: int, missed_epochs: int, *, is_restored: bool) -> None:
        """Begin at the run's `epoch`, which is `missed_epochs` after the script's own start or restored checkpoint."""
        session = self._training.session
        self._missed_epochs = missed_epochs
        self._is_restored = is_restored
        self._is_late = any(session.adapter.versions)
        if self._is_late:
            log.warning("joined_in_mid_run", learner=session.name, message=_STARTS_OVER.format(epoch))
        is_behind = missed_epochs > 0 if is_restored else self._is_late
        if not (is_behind and self._has_local_rates) or session.finished:
            return
        if self._has_scheduler:
            self._training.warn("schedule_is_local", _LOCAL_RATE.format(epoch))
        else:
            self._first_epoch = epoch
            self._first_rates = self._rates()

    def _rates(self) -> list[float]:
        rates = (group.get("lr") for optimizer in self._optimizers for group in optimizer.param_groups)
        return [rate for rate in rates if isinstance(rate, float)]  # reading a tensor would wait for its device

    def begin_step(self) -> None:
        if self._first_rates is not None and self._rates() != self._first_rates:
            self._first_rates = None
            self._training.warn("schedule_is_local", _LOCAL_RATE.format(self._first_epoch))
        for schedule in self._schedules.values():
            schedule.position_before_step = schedule.scheduler.last_epoch

    def end_whole_step(self) -> None:
        """Note how the script has stepped its schedulers during an optimizer step with the usual number of batches."""
        # A fast learner may have more steps than the scheduler, which some scripts then stop stepping.
        is_past_own_end = self._training.session.local_steps + 1 >= self._training.script_steps
        for optimizer, schedule in list(self._schedules.items()):
            steps = schedule.scheduler.last_epoch - schedule.position_before_step
            if schedule.steps_per_update is None:
                schedule.steps_per_update = steps
                self._match_run(schedule)
                continue
            was_set_by_run = schedule.steps_per_update > 0 or self._is_late
            if was_set_by_run and steps != schedule.steps_per_update and not is_past_own_end:
                del self._schedules[optimizer]
                self._training.unfollow(schedule.scheduler, _IRREGULAR)

    def _match_run(self, schedule: _Schedule) -> None:
        scheduler = schedule.scheduler
        if schedule.steps_per_update:
            was_stepped_before_join = schedule.first_position > schedule.steps_per_update
            if was_stepped_before_join and not self._is_restored:
                raise SettingError(_RESTORED.format(schedule.first_position))
            self._training.follow(scheduler, period=1 / schedule.steps_per_update)
            return
        has_jumped_to_epoch = scheduler.last_epoch > schedule.first_position + 1  # as with `scheduler.step(epoch)`
        if has_jumped_to_epoch:
            return
        for _ in range(self._missed_epochs):
            scheduler.step()

    def _scale_rates(self, optimizer: Any, *_: object) -> None:
        """Apply a late learner's warm-up only while the optimizer steps, because schedulers build on the last rate."""
        self._training.keep_script_rates()
        schedule = self._schedules.get(optimizer)
        is_unobserved = schedule is not None and schedule.steps_per_update is None
        follows_run = schedule is not None and self._training.follows(schedule.scheduler)
        if is_unobserved and self._is_late:
            factor = 0.0  # the run's rate is not known yet, and may be far below the initial one
        elif follows_run:
            factor = 1.0  # its rate includes the warm-up
        else:
            factor = self._training.session.adapter.ramp
        if factor < 1:
            self._unscaled = [(group, group["lr"]) for group in optimizer.param_groups if group.get("lr") is not None]
            for group, rate in self._unscaled:
                group["lr"] = rate * factor

    def _restore_rates(self, *_: object) -> None:
        for group, rate in self._unscaled:
            group["lr"] = rate
        self._unscaled = []


def _has_position(scheduler: Any) -> bool:
    is_plateau = isinstance(scheduler, ReduceLROnPlateau)
    return isinstance(scheduler, LRScheduler) and hasattr(scheduler, "last_epoch") and not is_plateau


_STARTS_OVER = (
    "this learner begins at epoch {}, where the run is, and assumes that a scheduler was stepped in every earlier one. "
    'What the script keeps between epochs starts over: its next "best" checkpoint may replace a better one, early '
    "stopping counts from here, and a learning rate that it has lowered by itself is back at its initial value"
)
_LOCAL_RATE = (
    'this learner began at epoch {}, and the run cannot set its learning rate. Like its "best" checkpoint, that starts '
    "over, unless it is computed from the epoch's number. The run can set the rate if join_epochs() gets one torch "
    "scheduler per optimizer, other than ReduceLROnPlateau and ChainedScheduler"
)
_RESTORED = (
    "the scheduler was already at its step {}, but the run would start its schedule over; if the script continues from "
    "a checkpoint, pass join_epochs() the epochs of the whole job, and start_epoch"
)
_IRREGULAR = (
    "the script steps its scheduler neither once per epoch nor equally often in each optimizer step, so the rate "
    "counts this learner's own steps, and may differ from the others'; express the schedule as one scheduler that "
    "steps every time"
)
