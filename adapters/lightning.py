"""Callback that turns a Lightning Trainer into a learner."""

from __future__ import annotations

import math
import os
import pickle
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from copy import deepcopy
from dataclasses import replace
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch.torch_version import TorchVersion

from ..common.config import ENDLESS_STEPS, RESTART_VARIABLE
from ..common.data.job import Job
from ..common.errors import MissingLibrary, SettingError
from ..common.log import get_logger
from ..common.process import outcome
from ..learner.arguments import check_options, overridden, tensor_options
from ..learner.checks.step_counter import PendingTokens
from ..learner.data.loaders import (
    can_divide_rows,
    can_share_rows,
    can_share_stream,
    count_rows,
    reseed_order,
    reseed_workers,
)
from ..learner.model.temporary_copy import temporary_copies
from ..learner.session import Session, join
from .batches import count_tokens
from .output_directory import SIDE_DIRECTORY, OutputDirectory, wait_for_lock
from .parameters import with_outside_parameters
from .run_epochs import RunEpochs
from .training import Training, copy_number, job_of, require_names, unsupported

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer

log = get_logger("learner")

MIN_VERSION = "2.4"
LIBRARIES = [name for name in ("lightning", "pytorch_lightning") if find_spec(name)]
"""Lightning ships as two packages. Each has its own Callback class, which its Trainer may require."""
if not LIBRARIES:
    raise MissingLibrary.of(__name__, f"lightning>={MIN_VERSION}", extra="lightning")
IMPORTED = [name for name in LIBRARIES if name in sys.modules]
_COPY_KEY = "diloco_copy"
"""The checkpoint key that records which of the learners of `diloco up` (1, 2, ...) saved the checkpoint."""
_OFFSET_KEY = "diloco_step_offset"
"""The checkpoint key that records by how many of the script's steps the run was ahead of the learner's own."""
_DELAY_KEY = "diloco_delay"
"""The checkpoint key that records the run's `Progress.delay`."""
_EPOCH_STEPS_KEY = "diloco_steps_per_epoch"
"""The checkpoint key that records the script's optimizer steps in an epoch, or 0 if they are unknown."""
_RUN_KEY = "diloco_run"
"""The checkpoint key that records the name of the run."""
_TRAINER_NAMES = (
    "fit_loop.on_run_end",
    "fit_loop.restarting",
    "fit_loop._combined_loader.flattened",
    "fit_loop._data_fetcher",
    "fit_loop.epoch_loop._batches_that_stepped",
    "fit_loop.epoch_loop._num_ready_batches_reached",
    "fit_loop.epoch_loop._should_check_val_fx",
    "fit_loop.epoch_loop.update_lr_schedulers",
    "fit_loop.epoch_loop.batch_progress.is_last_batch",
    "_logger_connector.metrics",
    "_logger_connector.should_update_logs",
)
_CALLBACK_NAMES = {
    "ModelCheckpoint": (
        "_should_skip_saving_checkpoint",
        "_monitor_candidates",
        "_every_n_train_steps",
        "_last_global_step_saved",
        "_save_topk_checkpoint",
        "_save_last_checkpoint",
    ),
    "WeightAveraging": ("_average_model",),
}
"""The private names that this module uses. They are checked at the start, as some are only needed at the end."""


class DilocoCallback(*(import_module(name).Callback for name in IMPORTED or LIBRARIES)):  # type: ignore[misc]
    """The callback that attach() adds to a Lightning Trainer. It can also be passed to the Trainer directly.

    See attach() for the arguments and errors. Unlike attach(), the callback needs a broker.
    """

    _training: Training
    _limits: _Limits
    """The Trainer's step and epoch limits. They are set only during fit(), because Lightning pickles callbacks."""

    def __init__(
        self,
        address: str | Sequence[str] | None = None,
        *,
        stop_run: bool = True,
        share_rows: bool = True,
        **options: Any,
    ) -> None:
        self.session: Session | None = None
        """The current session, or None outside fit()."""
        self.finished = False
        """Whether the last fit() trained until the end of the run."""
        check_options(join, options)
        self._options = options | {"address": address, "stop_run": stop_run, "share_rows": share_rows}
        self._weight_swap = ExitStack()
        """Holds the context that swaps in the weights for a validation. Closing it restores the local weights."""
        self._resuming = ExitStack()
        """Undoes the patches that let fit() resume from a checkpoint beyond its limits, once training begins."""
        self._data_lock = ExitStack()
        """Keeps other learners from preparing their data until this one has loaded its own."""
        self._is_scheduling = False
        self._is_validating = self._epoch_is_empty = False
        self._pending = PendingTokens([])
        self._steps = 0
        self._script_accumulation = 1
        self._step_offset = 0
        self._delay = 0.0
        self._epoch_steps = 0
        """The script's optimizer steps in an epoch, or 0 if unknown. Until training starts, those of the checkpoint."""
        self._run = ""
        self._checkpoint_ends_epoch = False
        """Whether the checkpoint follows an epoch's last batch. Lightning also counts an epoch that was cut short."""
        self._epochs: RunEpochs | None = None
        """Set if the learners share the job and its rows. Epochs and validation then follow the run."""
        self._top_k_steps: dict[str, int] = {}
        """By state key, the step of each ModelCheckpoint's latest turn to save a file other than `last.ckpt`."""
        self._loaders: Any = None
        """Lightning's CombinedLoader as of the last reseeding, kept to notice when the Trainer reloads its data."""

    def prepare_data_in_turn(self, trainer: Trainer) -> None:
        """Call the script's prepare_data() hooks once no other learner in this directory is writing or loading data.

        Unlike the ranks of DDP, every learner calls them, because each may have its own directory.
        """
        hooks = [each.prepare_data for each in (trainer.datamodule, trainer.lightning_module) if each is not None]
        has_own_hook = any(getattr(each, "__qualname__", "") != "DataHooks.prepare_data" for each in hooks)
        if has_own_hook and trainer.state.fn == "fit" and trainer.is_global_zero:
            message = "waiting until another learner has prepared and loaded its data"
            with suppress(OSError):  # in a read-only directory, the learners do not take turns
                wait_for_lock(Path(SIDE_DIRECTORY, "prepare-data.lock"), self._data_lock, message)
        connector = trainer._data_connector  # noqa: SLF001
        type(connector).prepare_data(connector)

    @outcome.records_errors
    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        _check_version(_package(trainer))  # a script can add this callback without install()
        if trainer.ckpt_path is not None:
            limits = _Limits(trainer)
            connector = trainer._checkpoint_connector  # noqa: SLF001
            connector.restore_loops = partial(limits.resume, connector.restore_loops)
            self._resuming.callback(delattr, connector, "restore_loops")
            self._resuming.callback(limits.restore)

    @outcome.records_errors
    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._resuming.close()
        self._data_lock.close()
        if sum(isinstance(each, DilocoCallback) for each in trainer.callbacks) > 1:
            raise SettingError("this Trainer has two DilocoCallbacks; remove one of them")
        if _callbacks(trainer, "StochasticWeightAveraging"):
            raise SettingError(
                "StochasticWeightAveraging would replace the run's schedule and weights with this learner's own; "
                "remove it"
            )
        require_names(_package(trainer), trainer, _TRAINER_NAMES)
        for kind, names in _CALLBACK_NAMES.items():
            for each in _callbacks(trainer, kind):
                require_names(_package(trainer), each, names)
        epoch_steps = trainer.num_training_batches
        if math.isfinite(epoch_steps):
            epoch_steps = math.ceil(epoch_steps / trainer.accumulate_grad_batches)
        # With several processes, Lightning repeats SIGTERM, which would count as a second signal.
        handles_sigterm = trainer.world_size == 1 and threading.current_thread() is threading.main_thread()
        loaders = trainer.fit_loop._combined_loader.flattened  # noqa: SLF001
        options = {"job": _job(trainer, epoch_steps, loaders), "leave_on_sigterm": handles_sigterm}
        options = overridden(options, self._options)
        can_share = _reads_one_loader(trainer) and can_share_rows(loaders[0])
        model = with_outside_parameters(pl_module, trainer.optimizers, trainer)
        resumed_step = _own_steps(trainer) + self._step_offset if trainer.global_step else 0
        has_epoch_length = math.isfinite(epoch_steps)
        if resumed_step and options["job"].epochs and has_epoch_length:
            resumed_step = self._convert_resumed_step(trainer, resumed_step, epoch_steps)
        self._epoch_steps = epoch_steps if has_epoch_length else 0
        with _exiting_on_sigterm():
            if trainer.received_sigterm:
                sys.exit(128 + signal.SIGTERM)
            training = Training(
                model,
                trainer.optimizers,
                resumed_step,
                self._delay,
                options,
                can_share=can_share,
                trained_later=_finetuned_parameters(trainer),
            )
        self._training = training
        self._run = training.session.run
        self.session = training.session
        self._limits = _Limits(trainer)
        self._pending = PendingTokens(list(pl_module.parameters()))
        self._steps = trainer.global_step
        self._epoch_is_empty = False
        training.cleanup.callback(self._limits.restore)
        self._script_accumulation = trainer.accumulate_grad_batches
        training.cleanup.callback(setattr, trainer, "accumulate_grad_batches", self._script_accumulation)
        for each in trainer.lr_scheduler_configs:
            period = each.frequency * (1 if each.interval == "step" else epoch_steps)
            is_combined = (
                sum(other.scheduler.optimizer is each.scheduler.optimizer for other in trainer.lr_scheduler_configs) > 1
            )
            training.follow(
                each.scheduler, period if pl_module.automatic_optimization and not is_combined else math.inf
            )
        training.wrap(trainer.fit_loop.epoch_loop, "update_lr_schedulers", partial(self._step_schedulers, trainer))
        for each in _callbacks(trainer, "BaseFinetuning"):
            training.wrap(each, "finetune_function", partial(self._finetune, {}))
        if pl_module.automatic_optimization:
            _wrap_property(training.cleanup, trainer, "estimated_stepping_batches", self._estimate_steps)
        training.report_copies(trainer.callbacks)
        training.compare_rows(loaders[0])
        if self._reseed(trainer) or any(_has_fresh_workers(each, trainer) for each in self._loaders.flattened):
            self._loaders.reset()  # workers are seeded when they start, and persistent ones would never restart
            iter(trainer.fit_loop._data_fetcher)  # noqa: SLF001 - it has already begun to read in the old order
        self._claim_directories(trainer)
        self._continue_checkpoints(trainer)
        self._watch_checkpoints(trainer)
        training.wrap(trainer.fit_loop, "on_run_end", partial(self._end, trainer))
        training.wrap(trainer.fit_loop.epoch_loop, "_should_check_val_fx", partial(self._should_validate, trainer))
        training.wrap(trainer.fit_loop.epoch_loop, "_num_ready_batches_reached", partial(self._is_last_batch, trainer))
        if trainer.progress_bar_callback is not None:
            training.wrap(trainer.progress_bar_callback, "on_train_batch_end", self._show_run_progress)
        self._continue_or_stop(trainer)

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        # Lightning 2.4 resumes an epoch that has no batches left, which does not mean that the data has run out.
        self._epoch_is_empty = not trainer.fit_loop.restarting
        self._reseed(trainer)

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        self._epoch_is_empty = False
        self._limits.restore()
        if self._training.sizer.divides_accumulation:
            trainer.accumulate_grad_batches = self._training.session.accumulation_steps(batch_idx)
        fetcher = trainer.fit_loop._data_fetcher  # noqa: SLF001
        if self._training.feed.outlasts_length and fetcher.length is not None:
            fetcher.length = sys.maxsize  # until the next epoch, which measures the loader again
        # This is decided before the batch, because a script may step its scheduler if `trainer.is_last_batch`.
        completes_step = (batch_idx + 1) % trainer.accumulate_grad_batches == 0
        if self._epochs is not None and self._training.may_end_epoch and completes_step:
            is_last = self._epochs.is_epoch_over(ahead=int(self._training.feed.work.has_peers))
            trainer.fit_loop.epoch_loop.batch_progress.is_last_batch |= is_last

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if loss is not None or not pl_module.automatic_optimization:  # training_step() returns None to skip a batch
            self._pending.count += count_tokens(batch)
        self._training.count_batches([batch])
        if trainer.global_step != self._steps:
            self._steps = trainer.global_step
            if loss is not None:  # Lightning has divided it, by a number that differs between steps and learners
                loss = loss * trainer.accumulate_grad_batches
            with self._scheduling(trainer):
                self._training.step(self._pending.take(), loss)
            self._log_run_metrics(trainer)
            if self._training.may_end_epoch and self._training.feed.is_epoch_exhausted:
                self._end_epoch_early(trainer)
        elif not pl_module.automatic_optimization:
            self._pending.watch_gradients()
        self._continue_or_stop(trainer)

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self._epochs is not None and self._training.active:
            self._epochs.end_epoch()
        is_out_of_data = self._epoch_is_empty or self._limits.is_last_pass
        is_stopping = trainer.should_stop or trainer.received_sigterm
        if is_out_of_data and not is_stopping:
            self._finish(stopped_early=False)  # now, so that the epoch's checkpoint holds the final model
        self._continue_or_stop(trainer)

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self.session is not None and self._training.active:
            self._weight_swap.enter_context(self._training.weights.for_evaluation())
            self._is_validating = True

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._weight_swap.close()
        if self.session is not None:  # unlike callback_metrics, these exclude the training metrics
            self._training.log(trainer._logger_connector.metrics["callback"])  # noqa: SLF001
        if self._is_validating:
            self._limits.restore()
            with self._scheduling(trainer):
                self._training.set_rates()
            self._continue_or_stop(trainer)
        self._is_validating = False

    def on_save_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        checkpoint[_COPY_KEY] = copy_number()
        checkpoint[_OFFSET_KEY] = self._step_offset
        checkpoint[_DELAY_KEY] = self._delay
        checkpoint[_EPOCH_STEPS_KEY] = self._epoch_steps
        checkpoint[_RUN_KEY] = self._run
        if self.session is not None and self._training.active and not self._is_validating:
            key = "current_model_state" if "current_model_state" in checkpoint else "state_dict"  # see WeightAveraging
            base = {spec.name for spec in self.session.adapter.plan.layout.base}
            with self._training.weights.for_checkpoint():
                # The entries are views of the model, so copy them before the local weights return. The device may have
                # no room for that, and the frozen base does not change.
                state = checkpoint[key]
                names = [name for name, each in state.items() if name not in base and isinstance(each, Tensor)]
                state.update(zip(names, temporary_copies([state[name] for name in names]), strict=True))

    @outcome.records_errors
    def on_load_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        if trainer.state.fn == "fit":  # validate() and test() restore no step count
            self._step_offset = checkpoint.get(_OFFSET_KEY, 0)
            self._delay = checkpoint.get(_DELAY_KEY, 0.0)
            self._epoch_steps = checkpoint.get(_EPOCH_STEPS_KEY, 0)
            batches = checkpoint.get("loops", {}).get("fit_loop", {}).get("epoch_loop.batch_progress", {})
            self._checkpoint_ends_epoch = batches.get("is_last_batch", False)
        saved_by = checkpoint.get(_COPY_KEY)
        is_of_other_copy = saved_by and copy_number() and saved_by != copy_number()
        if is_of_other_copy and tensor_options(self._options.get("tensors")).local:
            raise SettingError(
                f"{trainer.ckpt_path} holds the local tensors of learner-{saved_by}; give each copy its own "
                "checkpoints, by putting {learner} in the command's output directory"
            )

    @outcome.records_errors
    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self.session is None:
            raise SettingError("this Trainer had no steps to take; raise max_steps or max_epochs, or give it batches")
        if "on_run_end" not in self._training.called:
            raise unsupported(_package(trainer), "it has ended without calling fit_loop.on_run_end()")

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        if isinstance(exception, SystemExit) and exception.code is None and trainer.received_sigterm:
            exception.code = 128 + signal.SIGTERM  # Lightning would exit with 0, and a scheduler would not restart it
            self._leave(None)
        else:
            self._leave(exception)

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        self._leave(None)

    def _convert_resumed_step(self, trainer: Trainer, step: int, epoch_steps: int) -> int:
        """Convert a checkpoint's step to this script's. An epoch has more steps on fewer GPUs, or smaller batches."""
        if self._epoch_steps:
            return round(step * epoch_steps / self._epoch_steps)
        # A checkpoint from outside a run does not record its steps per epoch. Trust its step if that fits its epoch.
        epoch_start = int(trainer.current_epoch * epoch_steps)
        earliest = epoch_start if self._checkpoint_ends_epoch else epoch_start - epoch_steps
        return step if earliest <= step <= epoch_start + epoch_steps else epoch_start

    @contextmanager
    def _scheduling(self, trainer: Trainer) -> Iterator[None]:
        """Enclose an update of the rates. Schedules count the script's steps, so they must see the script's length."""
        current = trainer.accumulate_grad_batches
        if self._training.sizer.divides_accumulation:
            trainer.accumulate_grad_batches = self._script_accumulation
        self._is_scheduling = True
        try:
            with self._training.stepping_schedulers():
                yield
        finally:
            self._is_scheduling = False
            trainer.accumulate_grad_batches = current

    def _is_last_batch(self, trainer: Trainer, has_reached_length: Callable[[], bool]) -> bool:
        return trainer.is_last_batch if self._training.feed.outlasts_length else has_reached_length()

    def _end_epoch_early(self, trainer: Trainer) -> None:
        loop = trainer.fit_loop.epoch_loop
        was_last_batch = loop._num_ready_batches_reached()  # noqa: SLF001
        loop.batch_progress.is_last_batch = True
        if not was_last_batch:  # Lightning has already passed the point where it steps the schedulers of an epoch
            loop.update_lr_schedulers("epoch", update_plateau_schedulers=False)
            self._training.set_rates(advance=False)

    def _step_schedulers(self, trainer: Trainer, update: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        with self._scheduling(trainer):
            update(*args, **kwargs)

    def _estimate_steps(self, estimate: Callable[[Trainer], float], trainer: Trainer) -> float:
        """Return the `estimated_stepping_batches` of which `global_step` is the fraction that the run has completed."""
        if self._epochs is None or self._is_scheduling:
            return estimate(trainer)
        run_step = self._epochs.step
        if not (run_step and trainer.global_step):
            return self._epochs.steps
        return math.ceil(int(trainer.global_step) * self._epochs.steps / run_step)

    def _finetune(
        self, next_epochs: dict[Any, int], finetune: Callable[..., None], module: Any, epoch: int, optimizer: Any
    ) -> None:
        """Show a finetuning callback each of the run's epochs, or a learner that joined late might never unfreeze."""
        run_epoch = epoch if self._epochs is None else max(epoch, self._epochs.epoch)
        for each in range(next_epochs.get(optimizer, epoch), run_epoch + 1):
            finetune(module, each, optimizer)
            next_epochs[optimizer] = each + 1

    def _log_run_metrics(self, trainer: Trainer) -> None:
        """Send the run's metrics to the loggers when they are due. LightningModule.log() would copy them to the GPU."""
        if trainer.loggers and trainer._logger_connector.should_update_logs:  # noqa: SLF001
            step = trainer.fit_loop.epoch_loop._batches_that_stepped  # noqa: SLF001
            for logger in trainer.loggers:
                logger.log_metrics(self._training.session.run_metrics, step=step)

    def _continue_or_stop(self, trainer: Trainer) -> None:
        """Bring the Trainer's limits, and the progress that its checkpoints record, up to date with the run."""
        self._step_offset = self._training.script_step - _own_steps(trainer)
        self._delay = self._training.session.progress.delay
        if self._training.active:
            self._limits.extend()
            return
        self._limits.stop()
        if self._training.session.finished:  # the average is what gets validated and saved, also after fit()
            for each in _callbacks(trainer, "WeightAveraging"):
                each._average_model.module.load_state_dict(trainer.lightning_module.state_dict())  # noqa: SLF001

    def _finish(self, *, stopped_early: bool) -> None:
        with _exiting_on_sigterm():
            self._training.finish(stopped_early=stopped_early)

    def _end(self, trainer: Trainer, on_run_end: Callable[[], None]) -> None:
        """Finish or leave the run, then call all on_train_end hooks through `on_run_end`, and close the session."""
        remaining = [timer.time_remaining() for timer in _callbacks(trainer, "Timer")]
        timed_out = trainer.strategy.broadcast(any(seconds is not None and seconds <= 0 for seconds in remaining))
        # max_time limits this job, as a preemption does, unless nothing else would end the run.
        if timed_out and self._training.active and self._training.script_steps != ENDLESS_STEPS:
            self._training.leave()
        self._finish(stopped_early=trainer.should_stop)
        self._continue_or_stop(trainer)
        if self._training.session.finished:
            _save_last_step(trainer, self._top_k_steps)
        with self._training.ending():
            on_run_end()

    def _reseed(self, trainer: Trainer) -> bool:
        """Share or reseed the data loaders if they are new. Returns whether their order has changed."""
        known, self._loaders = self._loaders, trainer.fit_loop._combined_loader  # noqa: SLF001
        seed = self._training.session.data_seed
        if known is self._loaders:
            return False
        loaders = self._loaders.flattened
        training = self._training
        for loader in loaders:
            reseed_workers(loader, seed)
        has_length = math.isfinite(trainer.num_training_batches)
        is_divided = False
        if _reads_one_loader(trainer):
            max_passes = trainer.max_epochs if trainer.max_epochs > 0 and not has_length else None
            is_nested = self._loaders.iterables is not loaders[0]
            fetched = () if is_nested else getattr(trainer.fit_loop._data_fetcher, "batches", ())  # noqa: SLF001
            is_divided = training.divide(
                loaders[0],
                accumulation=self._script_accumulation,
                max_passes=max_passes,
                prefetched=[batch for batch, *_ in fetched],
            )
        if is_divided:
            if training.session.adapter.shares_job and self._epochs is None:
                steps = training.script_steps
                epoch_steps = trainer.num_training_batches / self._script_accumulation if has_length else steps
                self._epochs = RunEpochs(training.session, steps, math.ceil(epoch_steps))
            return True
        self._epochs = None
        changes = [reseed_order(loader, seed) for loader in loaders]
        return any(changes)

    def _should_validate(self, trainer: Trainer, should_validate: Callable[..., bool], *args: Any) -> bool:
        """Apply `val_check_interval` to the run's batches instead of this learner's, and Lightning's other rules."""
        epochs = self._epochs
        interval = trainer.val_check_batch
        epoch_batches = trainer.num_training_batches
        if epochs is not None and self._training.session.finished:
            return bool(trainer.enable_validation)  # check_val_every_n_epoch must not skip the final model
        if epochs is None or not interval or not self._training.active:
            return should_validate(*args)

        def validations_by(step: int) -> int:
            epoch, steps = divmod(step, epochs.steps_per_epoch)
            batches = steps * self._script_accumulation
            if math.isinf(epoch_batches):
                return int(batches // interval)
            if trainer.check_val_every_n_epoch is None:
                return int((epoch * epoch_batches + batches) // interval)
            return int(epoch * (epoch_batches // interval) + batches // interval)

        passed = epochs.pass_steps()
        has_passed_interval = validations_by(passed.stop - 1) > validations_by(passed.start - 1)
        is_due = trainer.is_last_batch if interval == epoch_batches else has_passed_interval
        trainer.val_check_batch = 1 if is_due else sys.maxsize  # Lightning tests whether it divides the batch's number
        try:
            return should_validate(*args)
        finally:
            trainer.val_check_batch = interval

    def _claim_directories(self, trainer: Trainer) -> None:
        savers = [each for each in _callbacks(trainer, "ModelCheckpoint") if "://" not in str(each.dirpath)]
        wanted = {str(each.dirpath) for each in savers if trainer.is_global_zero}
        claimed = {}
        for path in sorted(wanted):
            claim = OutputDirectory(path, copy_number(), trainer.default_root_dir).claim(self._training.cleanup)
            claimed[path] = claim.path
            if claim.warning:
                self._training.warn("output_not_locked", claim.warning)
        claimed = trainer.strategy.broadcast(claimed)
        for each in savers:
            each.dirpath = claimed[str(each.dirpath)]

    def _continue_checkpoints(self, trainer: Trainer) -> None:
        """After a restart without `ckpt_path`, let each ModelCheckpoint take over the files that it saved before.

        It would otherwise save `last-v1.ckpt` beside an outdated `last.ckpt`, and forget its best checkpoint.
        """
        if trainer.ckpt_path is not None or not self._training.session.progress.step:
            return
        for saver in _callbacks(trainer, "ModelCheckpoint"):
            saved = _newest_checkpoint(saver) if trainer.is_global_zero else {}
            state = saved["callbacks"].get(saver.state_key) if saved.get(_RUN_KEY) == self._run else None
            if state := trainer.strategy.broadcast(state):
                state = deepcopy(state)  # its scores are mapped from a file that will be overwritten
                # Lightning ignores the state of another directory. It never deletes the files in one.
                saver.load_state_dict(state | {"dirpath": saver.dirpath})

    def _watch_checkpoints(self, trainer: Trainer) -> None:
        def save_top_k(key: str, save: Callable[..., None], *args: Any, **kwargs: Any) -> None:
            save(*args, **kwargs)
            self._top_k_steps[key] = trainer.global_step

        self._top_k_steps.clear()
        for saver in _callbacks(trainer, "ModelCheckpoint"):
            self._training.wrap(saver, "_save_topk_checkpoint", partial(save_top_k, saver.state_key))

    def _show_run_progress(self, draw: Callable[..., None], trainer: Trainer, *args: Any) -> None:
        """Make the progress bar count global steps instead of the batches of an epoch."""
        *others, batch_idx = args
        bar = trainer.progress_bar_callback
        progress = self._training.session.progress
        step, steps = progress.step, progress.steps
        if _callbacks(trainer, "TQDMProgressBar"):
            bar.train_progress_bar.total = steps
            if batch_idx == 0:  # its clock restarts with each epoch
                bar.train_progress_bar.initial = step
            batch_idx = step - 1
        elif getattr(bar, "train_progress_bar_id", None) is not None:
            bar.progress.update(bar.train_progress_bar_id, total=steps, description=f"Epoch {trainer.current_epoch}")
            bar.progress.update(bar.train_progress_bar_id, completed=step - 1)  # Lightning 2.4 only adds to this
            batch_idx = step - 1
        draw(trainer, *others, batch_idx)

    def _leave(self, error: BaseException | None) -> None:
        self._resuming.close()
        self._data_lock.close()
        self._weight_swap.close()
        self._is_validating = False
        if self.session is not None:
            self._training.close(error)
            self._pending.take()
            self.finished = self.session.finished
            self.session = self._loaders = self._epochs = None
            del self._training, self._limits


def callback_of(trainer: Trainer) -> DilocoCallback | None:
    return next((each for each in trainer.callbacks if isinstance(each, DilocoCallback)), None)


def install(trainer: Trainer, callback: DilocoCallback) -> None:
    """Add the callback, unless the Trainer has it. Lightning requires checkpoint callbacks to come last."""
    package = _package(trainer)
    _check_version(package)
    if callback not in trainer.callbacks:
        trainer.callbacks.insert(len(trainer.callbacks) - len(_callbacks(trainer, "Checkpoint")), callback)
    if copy_number() > 1:
        _move_loggers(trainer)
    is_launched = outcome.VARIABLE in os.environ
    if is_launched:
        require_names(package, trainer, ["_data_connector.prepare_data"])
        trainer._data_connector.prepare_data = partial(callback.prepare_data_in_turn, trainer)  # noqa: SLF001
    for saver in _callbacks(trainer, "SaveConfigCallback"):  # LightningCLI fails if its saved configuration exists
        directory = trainer.default_root_dir if trainer.logger is None else trainer.logger.save_dir
        has_own_directory = copy_number() <= 1 or f"learner-{copy_number()}" in str(directory)
        saver.save_to_log_dir &= has_own_directory
        # Unlike `diloco up`, `diloco learner` cannot tell whether the file is that of a restart or of a replica.
        is_replica = is_launched and not copy_number()
        saver.overwrite |= is_replica or bool(os.environ.get(RESTART_VARIABLE))


def _check_version(package: str) -> None:
    if TorchVersion(version := import_module(package).__version__) < MIN_VERSION:
        raise SettingError(f"{package} {version} is not supported; install {package}>={MIN_VERSION}")


def _move_loggers(trainer: Trainer) -> None:
    """Make the file loggers of this copy of `diloco up` write outside the first copy's directory.

    No hook is early enough, because fit() begins by creating each logger's version directory.
    """
    has_fixed_version = getattr(trainer.logger, "_version", None) is not None
    if has_fixed_version:  # ckpt_path="last" must still find the user's checkpoint; these move when training starts
        for saver in _callbacks(trainer, "ModelCheckpoint"):
            require_names(_package(trainer), saver, ["_ModelCheckpoint__resolve_ckpt_dir"])
            saver.dirpath = saver._ModelCheckpoint__resolve_ckpt_dir(trainer)  # noqa: SLF001
    for logger in trainer.loggers:
        writes_files = any(base.__name__ in ("CSVLogger", "TensorBoardLogger") for base in type(logger).__mro__)
        has_started = getattr(logger, "_experiment", None) is not None
        if not writes_files or has_started or "://" in logger.save_dir:
            continue
        is_own = f"learner-{copy_number()}" in f"{logger.name}/{getattr(logger, '_version', '')}"
        if not is_own:
            own = OutputDirectory(logger.save_dir, copy_number(), trainer.default_root_dir).preferred
            for name in vars(logger).keys() & {"_root_dir", "_save_dir"}:
                setattr(logger, name, own)


class _Limits:
    """Overrides the Trainer's step and epoch limits, so that the run decides when training ends.

    The limits are raised only between batches, because learning rate schedules may read them.
    """

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._loop = trainer.fit_loop
        self._max_steps, self._max_epochs = trainer.max_steps, trainer.max_epochs
        self._min_steps, self._min_epochs = trainer.min_steps, trainer.min_epochs

    @property
    def is_last_pass(self) -> bool:
        """Whether the learner is out of data after this epoch: it is the script's last, and its length is unknown."""
        unsized = math.isinf(self._trainer.num_training_batches)
        return unsized and bool(0 <= self._max_epochs <= self._trainer.current_epoch + 1)

    def extend(self) -> None:
        """Raise max_steps and max_epochs if necessary, so that the Trainer continues for another step."""
        if self._max_steps >= 0:
            self._loop.epoch_loop.max_steps = max(self._max_steps, self._trainer.global_step + 1)
        if self._max_epochs >= 0:
            self._loop.max_epochs = max(self._max_epochs, self._loop.epoch_progress.current.processed + 1)

    def resume(self, restore_loops: Callable[[], None]) -> None:
        """Load a checkpoint's counters, which a fast learner may have saved beyond the limits."""
        self._loop.max_epochs = -1
        restore_loops()
        self.extend()

    def stop(self) -> None:
        self._trainer.should_stop = True
        self._loop.epoch_loop.min_steps = self._loop.min_epochs = 0

    def restore(self) -> None:
        self._loop.epoch_loop.max_steps, self._loop.max_epochs = self._max_steps, self._max_epochs
        self._loop.epoch_loop.min_steps, self._loop.min_epochs = self._min_steps, self._min_epochs


@contextmanager
def _exiting_on_sigterm() -> Iterator[None]:
    """Let SIGTERM interrupt a wait for the run. Lightning's handler only sets a flag, which its loop reads."""
    previous = signal.getsignal(signal.SIGTERM)
    is_waiting = True

    def handle(number: int, frame: Any) -> None:
        if is_waiting or not callable(previous):
            sys.exit(128 + number)
        previous(number, frame)

    if threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGTERM, handle)
    try:
        yield
    finally:
        is_waiting = False
        if signal.getsignal(signal.SIGTERM) is handle:  # otherwise, join() has installed a handler that calls this one
            signal.signal(signal.SIGTERM, previous)


def _wrap_property(cleanup: ExitStack, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Until `cleanup` closes, return `wrapper(getter, owner)` for one object's property. That takes a subclass."""
    cls = type(owner)
    members = {name: property(partial(wrapper, getattr(cls, name).fget)), "__module__": cls.__module__}
    cleanup.callback(setattr, owner, "__class__", cls)
    owner.__class__ = type(cls.__name__, (cls,), members)


def _finetuned_parameters(trainer: Trainer) -> list[Tensor]:
    """Return the parameters that a finetuning callback may unfreeze. Only BackboneFinetuning says which they are."""
    callbacks = _callbacks(trainer, "BaseFinetuning")
    if not callbacks:
        return []
    is_only_backbone = all(type(each).__name__ == "BackboneFinetuning" for each in callbacks)
    module = trainer.lightning_module.backbone if is_only_backbone else trainer.lightning_module
    return [each for each in module.parameters() if each.is_floating_point()]


def _package(trainer: Trainer) -> str:
    return next(name for cls in type(trainer).__mro__ if (name := cls.__module__.partition(".")[0]) in LIBRARIES)


def _has_fresh_workers(loader: Any, trainer: Trainer) -> bool:
    """Whether to restart the loader's workers to reseed them: it has some, and no restored position would be lost."""
    has_restored_position = trainer.ckpt_path and hasattr(loader, "state_dict")
    return bool(getattr(loader, "num_workers", 0)) and not has_restored_position


def _divisible_accumulation(trainer: Trainer) -> int:
    """Return the Trainer's gradient accumulation, or 1 if it must not change."""
    is_fixed = trainer.strategy.handles_gradient_accumulation or _callbacks(trainer, "GradientAccumulationScheduler")
    has_only_short_steps = trainer.num_training_batches < trainer.accumulate_grad_batches  # Lightning scales those down
    return 1 if is_fixed or has_only_short_steps else int(trainer.accumulate_grad_batches)


def _reads_one_loader(trainer: Trainer) -> bool:
    """Whether an epoch has all batches of a single loader, which limit_train_batches may prevent."""
    loader, *others = trainer.fit_loop._combined_loader.flattened  # noqa: SLF001
    if can_share_stream(loader):
        if trainer.reload_dataloaders_every_n_epochs:
            return False  # a session reads only one stream
        if math.isinf(trainer.num_training_batches):
            return not others
    has_length = count_rows([loader]) is not None and math.isfinite(trainer.num_training_batches)
    return has_length and not others and trainer.num_training_batches == len(loader)


def _job(trainer: Trainer, epoch_steps: float, loaders: Sequence[Any]) -> Job:
    """Describe what the Trainer does alone. `epoch_steps` is infinite if the length of an epoch is unknown."""
    by_epochs = trainer.max_epochs * epoch_steps if trainer.max_epochs > 0 else math.inf
    # Lightning counts a step for each optimizer.
    by_steps = math.ceil(trainer.max_steps / len(trainer.optimizers)) if trainer.max_steps > 0 else math.inf
    is_in_epochs = by_epochs < by_steps or (math.isinf(by_steps) and trainer.max_epochs > 0)
    steps = min(by_epochs, by_steps)
    if math.isinf(steps):
        steps = 0 if is_in_epochs else ENDLESS_STEPS
    # With manual optimization, only a length in epochs tells how many batches a step takes.
    knows_epoch = math.isfinite(epoch_steps) and (is_in_epochs or trainer.lightning_module.automatic_optimization)
    job = job_of(
        steps=int(steps) or None,
        epochs=trainer.max_epochs if is_in_epochs else None,
        steps_per_epoch=int(epoch_steps) if knows_epoch else None,
        rows=count_rows(loaders),
        batch_size=(getattr(loaders[0], "batch_size", None) or 1)
        * trainer.accumulate_grad_batches
        * trainer.world_size,
    )
    return replace(job, accumulation=_divisible_accumulation(trainer), divide_rows=can_divide_rows(loaders[0]))


def _own_steps(trainer: Trainer) -> int:
    """Return this learner's steps, including those of its checkpoint. Lightning counts a step for each optimizer."""
    return int(trainer.global_step // len(trainer.optimizers))


def _newest_checkpoint(saver: Any) -> dict[str, Any]:
    """Return the newest checkpoint of a ModelCheckpoint, or an empty one if it cannot be read safely."""
    directory = Path(saver.dirpath)
    is_versioned = directory.parent.name.startswith("version_")  # by default, each start gets a new directory
    directories = directory.parents[1].glob(f"version_*/{directory.name}") if is_versioned else [directory]
    try:
        files = [file for each in directories for file in each.glob(f"*{saver.FILE_EXTENSION}") if file.is_file()]
        newest = max(files, key=os.path.getmtime, default=None)
        checkpoint = torch.load(newest, "cpu", weights_only=True, mmap=True) if newest else {}
    except (OSError, RuntimeError, pickle.UnpicklingError):
        message = f"cannot read the newest checkpoint in {saver.dirpath}, so new ones are saved beside the old ones"
        log.warning("checkpoint_ignored", message=message)
        return {}
    return checkpoint if "callbacks" in checkpoint else {}


def _save_last_step(trainer: Trainer, top_k_steps: Mapping[str, int]) -> None:
    """Make each ModelCheckpoint save the final model, since the last step rarely falls on its save interval."""
    for saver in _callbacks(trainer, "ModelCheckpoint"):
        if top_k_steps.get(saver.state_key) != trainer.global_step:
            # Older releases write `last.ckpt` at the end of every epoch, and then consider the step saved.
            saver._last_global_step_saved = 0  # noqa: SLF001
        if not saver._should_skip_saving_checkpoint(trainer):  # noqa: SLF001
            metrics = saver._monitor_candidates(trainer)  # noqa: SLF001
            if saver.monitor is None and (saver.every_n_epochs or saver._every_n_train_steps):  # noqa: SLF001
                saver._save_topk_checkpoint(trainer, metrics)  # noqa: SLF001
            saver._save_last_checkpoint(trainer, metrics)  # noqa: SLF001


def _callbacks(trainer: Trainer, kind: str) -> list[Any]:
    """Return the callbacks of the class named `kind`. Each of Lightning's two packages defines its own classes."""
    return [each for each in trainer.callbacks if any(base.__name__ == kind for base in type(each).__mro__)]
