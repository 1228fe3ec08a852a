"""Callback that turns a Hugging Face Trainer into a learner.

It uses the Trainer's hooks where one exists. They cannot see a batch, an error or the Trainer itself, add an epoch, or
enclose an evaluation. So attach() hands the Trainer to the callback, which wraps a few methods of that instance. Some
of them are private and may change in any release, so the callback checks that they exist, and that they are called.
"""

from __future__ import annotations

import glob
import json
import math
import os
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from torch import Tensor, distributed

from ..common.config import variable
from ..common.data.plan import AHEAD_FRACTION
from ..common.errors import DilocoError, MissingLibrary, SettingError
from ..common.log import get_logger
from ..common.process import outcome
from ..common.run.folder import RunFolder
from ..learner.arguments import check_options, overridden, tensor_options
from ..learner.data.loaders import (
    can_divide_rows,
    can_share_rows,
    count_rows,
    is_datasets_stream,
    reseed_order,
    reseed_workers,
    samplers_of,
)
from ..learner.mesh.topology import learner_group
from ..learner.session import Session, join
from .batches import count_tokens, reseed_process
from .output_directory import Claim, OutputDirectory
from .parameters import with_outside_parameters
from .run_epochs import RunEpochs
from .training import Training, copy_number, job_of, require_names, unsupported, wrap

if find_spec("transformers") is None:
    raise MissingLibrary.of(__name__, "transformers[torch]>=5.6", extra="huggingface")

from huggingface_hub.utils import DEFAULT_IGNORE_PATTERNS
from transformers import (
    DefaultFlowCallback,
    Trainer,
    TrainerCallback,
    TrainerControl,
    TrainerState,
    TrainingArguments,
)
from transformers.trainer_utils import get_last_checkpoint, has_length

log = get_logger("learner")

_TIMINGS = ("_runtime", "_per_second", "_model_preparation_time")
"""Suffixes of evaluation metrics that measure the machine's speed. These metrics are not sent to the run."""
_SUPERVISED_TRAINERS = ("Trainer", "SFTTrainer", "DPOTrainer", "RewardTrainer")
"""The trainers of transformers and TRL that minimize a fixed loss on fixed data, so their loss should fall."""
_STATE_KEY = "DilocoProgress"
"""The entry of `TrainerState.stateful_callbacks` with the run's progress. The state accepts no additional fields."""
LOSS_STEPS = 10
"""The reported loss is a mean over at most this many steps. The Trainer's default of 500 would hide a bad learner."""


class DilocoCallback(TrainerCallback):  # type: ignore[misc]
    """The callback that attach() adds to a Hugging Face Trainer. See attach() for the arguments and errors.

    A callback cannot see its Trainer. So one that is passed to the Trainer directly works only under `diloco up` or
    `diloco learner`, or after attach(trainer).

    Attributes:
        is_training: Whether the Trainer is inside train().
    """

    session: Session
    """The session of the current or most recent call to train()."""
    _training: Training
    _trainer: Any
    _output: Claim

    def __init__(
        self,
        address: str | Sequence[str] | None = None,
        *,
        stop_run: bool = True,
        share_rows: bool = True,
        **options: Any,
    ) -> None:
        check_options(join, options)
        self._options = options | {"address": address, "stop_run": stop_run, "share_rows": share_rows}
        self._batches: list[Any] = []
        """Micro-batches of the current step."""
        self._loss_sum: Tensor | None = None
        self._loss_steps = 0
        """The number of optimizer steps in `_loss_sum`, the loss that has not been reported yet."""
        self._epoch_began_at = self._resumed_step = 0
        self._batch_index: int | None = None
        """If the learners divide the batch: the index of the next micro-batch in the Trainer's epoch."""
        self._epoch_batches = self._script_accumulation = 0
        self._is_divided = False
        """Whether the run decides which rows the Trainer's loader reads."""
        self._epochs: RunEpochs | None = None
        """Set if the learners also share the job. Epochs and intervals then follow the run instead of this learner."""
        self._last_checkpoint_step = 0
        self._steps_per_epoch: int | None = None
        """Set if the script's length is given in epochs."""
        self._has_side_checkpoint = False
        """Whether this learner resumes from its own checkpoint beside the output, instead of the script's choice."""
        self.is_training = False

    @outcome.records_errors
    def train(self, trainer: Any, train: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Run the Trainer's original `train` method as a learner of the run, and close the session if it fails."""
        require_names("transformers", trainer, [*self._wrappers, "_init_training_state", "_push_from_checkpoint"])
        if getattr(self, "_trainer", None) is not trainer:
            # Never undone, because scripts push their model after train() has returned.
            trainer.push_to_hub = partial(self._push_model, trainer.push_to_hub)
            trainer._push_from_checkpoint = partial(self._push_checkpoint, trainer._push_from_checkpoint)  # noqa: SLF001
        self._trainer = trainer
        self.is_training = True
        wanted = args[0] if args else kwargs.get("resume_from_checkpoint")
        checkpoint = self._successor_of(wanted) or self._own_checkpoint(wanted)
        self._has_side_checkpoint = checkpoint != wanted
        if args:
            args = (checkpoint, *args[1:])
        elif "resume_from_checkpoint" in kwargs:
            kwargs["resume_from_checkpoint"] = checkpoint
        try:
            with ExitStack() as cleanup:
                wrap(cleanup, trainer, "_init_training_state", self._cap_resumed_epoch)
                lock = cleanup.enter_context(ExitStack())
                wrap(cleanup, trainer.callback_handler, "on_train_begin", partial(self._claim_directory, lock))
                result = train(*args, **kwargs)
            if hasattr(self, "_training") and "on_train_end" not in self._training.called:
                raise unsupported("transformers", "it has ended without calling on_train_end()")
            return result
        except BaseException as error:
            if hasattr(self, "_training"):
                self._training.close(error)
            raise
        finally:
            self.is_training = False

    @property
    def _wrappers(self) -> dict[str, Callable[..., Any]]:
        """The wrapper for each Trainer method that is replaced while the session is open, by method name."""
        return {
            "_run_epoch": self._run_epochs,
            "get_batch_samples": self._fetch,
            "training_step": self._add_loss,
            "_maybe_log_save_evaluate": self._with_evaluation_weights,
            "_finalize_training": self._finalize,
        }

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, *, train_dataloader: Any, **_: Any
    ) -> None:
        if not self.is_training:
            raise SettingError(
                "DilocoCallback cannot see its Trainer; remove the callback, and call decoupled_diloco.attach(trainer) "
                "with the same arguments before trainer.train()"
            )
        trainer = self._trainer
        handler = self._trainer.callback_handler
        if sum(isinstance(each, DilocoCallback) for each in handler.callbacks) > 1:
            raise SettingError("this Trainer has two DilocoCallbacks; remove one of them")
        if state.max_steps <= 0:
            raise SettingError("this Trainer has no steps to take; raise max_steps or num_train_epochs")
        if hasattr(self, "_training"):  # auto_find_batch_size starts over after running out of memory
            self._training.close(DilocoError("train() failed"))
        steps_per_epoch = None
        if has_length(train_dataloader):
            steps_per_epoch = max(1, math.ceil(len(train_dataloader) / args.gradient_accumulation_steps))
        job = job_of(
            steps=state.max_steps,
            epochs=args.num_train_epochs if _is_given_in_epochs(args, steps_per_epoch) else None,
            steps_per_epoch=steps_per_epoch,
            rows=count_rows([train_dataloader]),
            batch_size=trainer.get_total_train_batch_size(args),
        )
        divide_rows = can_divide_rows(train_dataloader) and not _couples_rows(trainer)
        options: dict[str, Any] = {
            "job": replace(
                job, accumulation=_divisible_accumulation(trainer, train_dataloader), divide_rows=divide_rows
            ),
            "loss_should_fall": _loss_should_fall(trainer),
            "leave_on_sigterm": threading.current_thread() is threading.main_thread(),
            # It may be left over from an earlier job, so only the user's checkpoint can start a run.
            "share_model": not self._has_side_checkpoint,
        }
        model = with_outside_parameters(trainer.model, trainer.optimizer, trainer)
        self._steps_per_epoch = steps_per_epoch if job.epochs else None
        resumed_step = _resumed_step(state, self._steps_per_epoch)
        training = Training(
            model,
            trainer.optimizer,
            resumed_step,
            state.stateful_callbacks.get(_STATE_KEY, {}).get("delay", 0.0),
            overridden(options, self._options),
            can_share=can_share_rows(train_dataloader),
        )
        self._training = training
        self.session = training.session
        is_from_elsewhere = state.stateful_callbacks.get(_STATE_KEY, {}).get("run") != self.session.run
        is_ahead = resumed_step > training.script_step + 1 + AHEAD_FRACTION * training.script_steps
        if self.session.finished or (is_from_elsewhere and is_ahead):
            # The checkpoints that the Trainer would delete may be better than those that it is going to save.
            training.cleanup.callback(setattr, args, "save_total_limit", args.save_total_limit)
            args.save_total_limit = None
        self._continue_numbering(state)
        self._record_progress(state)
        self._resumed_step = state.global_step
        self._loss_sum = None
        self._loss_steps = 0
        self._batch_index = None
        self._script_accumulation = args.gradient_accumulation_steps
        training.cleanup.callback(setattr, args, "gradient_accumulation_steps", self._script_accumulation)
        training.follow(trainer.lr_scheduler)
        training.report_copies(handler.callbacks)

        training.compare_rows(train_dataloader)
        self._divide_data(train_dataloader, steps_per_epoch)
        if _couples_rows(trainer):  # otherwise, a warning about fewer steps could blame the loader
            training.sizer.undivided_reason = "in_batch_classes"
        if self._output.warning:
            training.warn("output_not_locked", self._output.warning)

        for name, wrapper in self._wrappers.items():
            training.wrap(trainer, name, wrapper)
        training.wrap(handler, "on_train_end", self._end)
        training.wrap(trainer, "log", self._log)
        for callback in handler.callbacks:
            if isinstance(callback, DefaultFlowCallback):
                training.wrap(callback, "on_step_end", self._request_due_work)
            elif hasattr(callback, "training_bar") or hasattr(callback, "training_tracker"):
                self._show_run_progress(callback)

    def _divide_data(self, loader: Any, steps_per_epoch: int | None) -> None:
        """Make the loader read what the run leases to this learner or, failing that, in an order of its own."""
        training = self._training
        args = self._trainer.args
        state = self._trainer.state
        seed = self.session.data_seed
        reseed_workers(loader, seed)
        self._is_divided = training.divide(
            loader, accumulation=self._script_accumulation, skips_trained=not args.ignore_data_skip
        )
        if not self._is_divided:
            reseed_order(loader, seed)
            if is_datasets_stream(loader):
                training.wrap(loader, "set_epoch", lambda set_epoch, epoch: set_epoch(epoch + seed))
        elif self._resumed_step:  # or the Trainer would skip rows that nobody has trained on
            training.cleanup.callback(setattr, args, "ignore_data_skip", args.ignore_data_skip)
            args.ignore_data_skip = True
        if self._is_divided and self.session.adapter.shares_job:
            self._epochs = RunEpochs(self.session, state.max_steps, steps_per_epoch or state.max_steps)
        else:
            self._epochs = None
            state.compute_steps(args, self.session.progress.steps)  # intervals that are given as fractions

    def on_epoch_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        self._epoch_began_at = state.global_step

    def on_step_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        self._reseed_if_resumed()

    def on_optimizer_step(self, *_: Any, **__: Any) -> None:
        self._training.keep_script_rates()  # the scheduler steps next

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        if state.global_step == self._resumed_step + 2:  # by now, the loop has completed one iteration
            self._check_wrappers()
        if self._batch_index is not None:
            args.gradient_accumulation_steps = self._script_accumulation  # checkpoints store the arguments
            self._batch_index += len(self._batches)
            has_reached_length = self._batch_index >= self._epoch_batches
            control.should_epoch_stop |= has_reached_length and not self._training.feed.outlasts_length
        loss = None
        self._loss_steps += 1
        if self._loss_steps >= min(state.logging_steps or LOSS_STEPS, LOSS_STEPS):
            loss = None if self._loss_sum is None else self._loss_sum / self._loss_steps
            self._loss_sum = None
            self._loss_steps = 0
        self._training.count_batches(self._batches)
        self._training.step(sum(map(count_tokens, self._batches)), loss)
        self._record_progress(state)
        control.should_training_stop |= not self._training.active
        if (epochs := self._epochs) is not None and not self.session.preempted:
            state.epoch = epochs.step / epochs.steps_per_epoch
            control.should_epoch_stop |= self._training.may_end_epoch and epochs.is_epoch_over()
        if self.session.finished:
            _request_last_checkpoint(args, state, control)

    def on_epoch_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        if self._epochs is not None and self._training.active:
            self._epochs.end_epoch()
        if control.should_training_stop and state.global_step == self._epoch_began_at:  # the data has run out
            self._training.finish(stopped_early=False)
            self._record_progress(state)
            _request_last_checkpoint(args, state, control)

    def on_log(self, *_: Any, logs: dict[str, float], **__: Any) -> None:
        if hasattr(self, "_training"):  # evaluate() may be called before train()
            names = [name for name in logs if name.startswith("eval_") and not name.endswith(_TIMINGS)]
            values = {name: logs[name] for name in names}
            # Trainers such as GRPO evaluate their policy objective, which must not rank or judge the model.
            if hasattr(self._trainer, "reward_funcs") and "eval_loss" in values:
                values["eval_objective"] = values.pop("eval_loss")
            if values:
                self._training.log(values)

    def _record_progress(self, state: TrainerState) -> None:
        """Store how far the run is ahead of this learner's steps. That stays valid if the script continues alone."""
        state.stateful_callbacks[_STATE_KEY] = {
            "run": self.session.run,
            "step_offset": self._training.script_step - state.global_step,
            "steps_per_epoch": self._steps_per_epoch,
            "delay": self.session.progress.delay,
        }

    def _continue_numbering(self, state: TrainerState) -> None:
        """In mid-run, count on from the directory's last checkpoint, so that get_last_checkpoint() finds the newest."""
        is_mid_run = self.session.progress.step > self.session.adapter.settings.start_step
        if is_mid_run and self._last_checkpoint_step > state.global_step:
            state.global_step = self._last_checkpoint_step
            # The Trainer divides its summed losses by the steps since these two.
            self._trainer._globalstep_last_logged = state.global_step  # noqa: SLF001
            self._trainer._initial_global_step = state.global_step  # noqa: SLF001

    def _request_due_work(
        self, on_step_end: Callable[..., Any], args: Any, state: Any, control: Any, **more: Any
    ) -> Any:
        """Let the default flow request the logs, evaluations and checkpoints that are due, but never the end.

        It tests for multiples of each interval, and the run advances by several of the script's steps at a time. So it
        is shown each of them. `state.global_step` stays local, because the mean loss and checkpoint names depend on it.
        """
        if self._epochs is None:
            return on_step_end(args, replace(state, max_steps=sys.maxsize), control, **more)
        for_logging = replace(control)  # logs follow this learner's steps even while the run stands still
        for step in self._epochs.pass_logging_steps():
            on_step_end(args, replace(state, global_step=step, max_steps=sys.maxsize), for_logging, **more)
        for step in self._epochs.pass_steps(ahead=1):
            on_step_end(args, replace(state, global_step=step, max_steps=sys.maxsize), control, **more)
        control.should_log = for_logging.should_log
        return control

    def _check_wrappers(self) -> None:
        """Raise SettingError or warn if the Trainer's loop bypasses the wrapped methods."""
        called = self._training.called
        for name in ("get_batch_samples", "_maybe_log_save_evaluate"):
            if name not in called:
                raise unsupported("transformers", f"its loop does not call {name}()")
        # A subclass with its own loop skips these, but still saves the right weights.
        effects = {"_run_epoch": "it may stop before the run ends", "training_step": "the run cannot watch its loss"}
        if skipped := [f"{name}(), so {effect}" for name, effect in effects.items() if name not in called]:
            message = f"this Trainer's loop does not call {', nor '.join(skipped)}; evaluate the final model"
            self._training.warn("hooks_not_called", message)

    def _log(self, log: Callable[..., None], logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
        log(logs | self.session.run_metrics if "loss" in logs else logs, *args, **kwargs)

    def _add_loss(self, training_step: Callable[..., Tensor], *args: Any, **kwargs: Any) -> Tensor:
        """Wrap training_step() to sum the micro-batch losses, which the Trainer has already divided by their number."""
        is_divided = (
            self._batch_index is not None and self._trainer.args.gradient_accumulation_steps < self._script_accumulation
        )
        # A subclass that collects a step's micro-batches itself does so to normalize its loss over them.
        scales_own_loss = type(self._trainer).get_batch_samples is not Trainer.get_batch_samples
        if is_divided and not scales_own_loss:
            training_step = partial(self._as_part_of_whole_step, training_step)
        loss = training_step(*args, **kwargs)
        # A batch whose labels are all masked has a NaN loss, which is no divergence. With this filter, the Trainer
        # waits for the device anyway.
        if not self._trainer.args.logging_nan_inf_filter or loss.isfinite():
            self._loss_sum = loss.detach().float() + (0 if self._loss_sum is None else self._loss_sum)
        return loss

    def _as_part_of_whole_step(
        self, training_step: Callable[..., Tensor], model: Any, inputs: Any, num_items_in_batch: Any = None
    ) -> Tensor:
        """Train on a micro-batch of a divided step, and give the loss and the gradient the scale of a whole step.

        A loss may be divided by the step's tokens, by its micro-batches, or by nothing, as when compute_loss() returns
        a mean. To be right in each case, a step with 2 of the script's 8 micro-batches reports 8 of them and four times
        its tokens. Each then contributes what it would alone, and their sum is multiplied by four.
        """
        trainer = self._trainer
        share = trainer.args.gradient_accumulation_steps
        fetched = len(self._batches)  # fewer than the share at the end of an epoch
        whole = min(fetched * self._script_accumulation // share, self._epoch_batches)
        scale: float = whole / fetched
        trainer.args.gradient_accumulation_steps = self._script_accumulation
        trainer.current_gradient_accumulation_steps = whole
        loss = training_step(model, inputs, None if num_items_in_batch is None else num_items_in_batch * scale)
        trainer.args.gradient_accumulation_steps = share
        trainer.current_gradient_accumulation_steps = fetched
        if trainer.accelerator.sync_gradients:
            held = (each for group in trainer.optimizer.param_groups for each in group["params"])
            for parameter in {*model.parameters(), *held}:  # clipping also counts those that no optimizer holds
                if parameter.grad is not None:
                    parameter.grad.mul_(scale)
        return loss * scale

    def _successor_of(self, checkpoint: Any) -> str | None:
        """If `save_total_limit` has deleted the checkpoint at a path, return the newest that this run has saved."""
        shared = Path(self._trainer.args.output_dir)
        if not isinstance(checkpoint, str | Path) or Path(checkpoint).exists() or not shared.is_dir():
            return None
        if Path(checkpoint).resolve().parent != shared.resolve():
            return None
        own = self._own_checkpoint(checkpoint=True)
        newest = get_last_checkpoint(str(shared)) if own is True else own
        saved_by = _run_of(newest) if newest else None
        run = self._options.get("run") or os.environ.get(variable("run"))
        if saved_by is None or (run and saved_by != run):
            return None
        log.info("checkpoint_replaced", message=f"{checkpoint} no longer exists, so the Trainer resumes from {newest}")
        return str(newest)

    def _own_checkpoint(self, checkpoint: Any) -> Any:
        """Return the value of `resume_from_checkpoint` that selects this learner's own checkpoint.

        Under `diloco up`, the first learner saves to the output directory, and the others beside it. A learner
        that has not saved yet uses the first learner's checkpoint, unless that contains local tensors.
        """
        shared = Path(self._trainer.args.output_dir)
        own = Path(OutputDirectory(str(shared), copy_number()).preferred)
        if not checkpoint or own == shared:
            return checkpoint
        newest = get_last_checkpoint(str(own)) if own.is_dir() else None
        has_local_tensors = bool(tensor_options(self._options.get("tensors")).local)
        if has_local_tensors and (checkpoint is True or Path(checkpoint).resolve().parent == shared.resolve()):
            instead = f"resumes from {newest}" if newest else "has no checkpoint yet, and loads none"
            log.warning(
                "checkpoint_ignored", message=f"{shared} holds another site's local tensors; this one {instead}"
            )
            return newest
        if checkpoint is not True or not newest:
            return checkpoint
        # An earlier job's checkpoint would bring back that job's learning rate.
        users_newest = get_last_checkpoint(str(shared)) if shared.is_dir() else None
        is_left_over = users_newest is not None and _run_of(users_newest) != _run_of(newest)
        return checkpoint if is_left_over else newest

    def _cap_resumed_epoch(
        self, init_state: Callable[..., tuple[int, int]], *args: Any, **kwargs: Any
    ) -> tuple[int, int]:
        """Cap the restored epoch count, so that the Trainer still trains if it resumes beyond its last epoch."""
        epochs_trained, steps_in_epoch = init_state(*args, **kwargs)
        return min(epochs_trained, max(0, self._trainer.state.num_train_epochs - 1)), steps_in_epoch

    @property
    def _should_push(self) -> bool:
        return not hasattr(self, "session") or self.session.is_main_learner

    def _push_checkpoint(self, push: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        if self._should_push:
            push(*args, **kwargs)

    def _push_model(self, push: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._should_push:
            return push(*args, **kwargs)
        log.info("push_skipped", learner=self.session.name, message="another learner pushes the model to the Hub")
        self._trainer.save_model(_internal_call=True)  # as a push does; all ranks of a mesh take part in it
        return None

    def _claim_directory(
        self, lock: ExitStack, on_train_begin: Callable[..., Any], args: Any, state: Any, *more: Any, **kwargs: Any
    ) -> Any:
        """Switch to this learner's own output directory before any callback, such as TensorBoard's, writes there."""
        lock.close()  # auto_find_batch_size starts over after running out of memory
        wanted = str(args.output_dir)
        group = learner_group(self._options.get("process_group"))
        claims = [(Claim(wanted), 0)]
        if group is None or group.rank() == 0:
            claim = OutputDirectory(wanted, copy_number()).claim(lock)
            claims = [(claim, _last_checkpoint_step(claim.path))]
        if group is not None:
            distributed.broadcast_object_list(claims, distributed.get_global_rank(group, 0), group)
        self._output, self._last_checkpoint_step = claims[0]
        if self._output.path != wanted:
            args.output_dir = self._output.path
            if Path(state.best_model_checkpoint or "").parent != Path(args.output_dir):
                # A resumed state names the best checkpoint of a different learner, which may delete it at any time.
                state.best_model_checkpoint = None
                state.best_metric = None
                state.best_global_step = None
        _exclude_runs_from_uploads(Path(args.output_dir))
        return on_train_begin(args, state, *more, **kwargs)

    def _run_epochs(self, run_epoch: Callable[..., None], *, epoch: int, **arguments: Any) -> None:
        """Run epochs until the run ends; a fast learner needs more than the Trainer has planned."""
        trainer = self._trainer
        divides_batch = self._training.sizer.divides_accumulation or self._training.sizer.may_divide_rows
        self._epoch_batches = arguments["steps_in_epoch"]
        # Otherwise, the loader would start over after the planned steps, although it has batches left.
        if divides_batch or not has_length(arguments["train_dataloader"]):
            arguments["num_update_steps_per_epoch"] = sys.maxsize
        if divides_batch or self._is_divided:  # a resumed Trainer skips no batches
            arguments["steps_trained_in_current_epoch"] = 0
        # A learner that returns after the run's end takes no step, so its last checkpoint would not be final.
        has_missed_end = self.session.finished and self._last_checkpoint_step > 0
        try:
            if has_missed_end and trainer.args.save_strategy in ("steps", "epoch"):
                trainer.state.global_step += 1
                self._record_progress(trainer.state)
                trainer._save_checkpoint(arguments["model"], arguments["trial"])  # noqa: SLF001
            while self._training.active:
                self._batch_index = 0 if divides_batch else None
                run_epoch(epoch=epoch, **arguments)
                if trainer.control.should_training_stop:
                    break
                epoch += 1
                trainer.control = trainer.callback_handler.on_epoch_begin(trainer.args, trainer.state, trainer.control)
            self._training.finish(stopped_early=True)
        except BaseException as error:
            self._training.close(error)
            raise
        trainer.control.should_training_stop = True

    def _finalize(self, finalize: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._training.finish(stopped_early=False)
        if self.session.preempted:  # or the Trainer would load the best checkpoint, and might delete the newest
            self._trainer.state.best_model_checkpoint = None
        if self._trainer.args.load_best_model_at_end and (best := self._trainer.state.best_model_checkpoint):
            self._training.leave()  # before the Trainer replaces the weights
            self._training.warn(
                "best_checkpoint_loaded",
                f"load_best_model_at_end: the model holds the weights of {best}, the best that this learner "
                "evaluated; the run's final model and other learners' models may differ",
            )
        return finalize(*args, **kwargs)

    def _reseed_if_resumed(self) -> None:
        """Reseed the random generators at the first step after a resume, so that learners draw different numbers.

        The Trainer restores a checkpoint's generators either before or after it fetches the first batch.
        """
        if self._trainer.state.global_step == self._resumed_step > 0:
            reseed_process(self.session.data_seed)

    def _fetch(
        self, get_batch_samples: Callable[..., Any], epoch_iterator: Any, num_batches: int, *args: Any, **kwargs: Any
    ) -> Any:
        self._reseed_if_resumed()
        if self._batch_index is not None:
            if self._training.sizer.divides_accumulation:
                # The Trainer steps at multiples of this argument, and some subclasses divide their loss by it.
                num_batches = self.session.accumulation_steps(self._batch_index)
                self._trainer.args.gradient_accumulation_steps = num_batches
            else:
                num_batches -= self._batch_index % num_batches
            if self._batch_index < self._epoch_batches:  # it also steps there, even if the loader has more batches
                num_batches = min(num_batches, self._epoch_batches - self._batch_index)
        try:
            self._batches, items = get_batch_samples(epoch_iterator, num_batches, *args, **kwargs)
        except ValueError:  # accelerate rejects an empty epoch, as that of a stream that cannot be read twice
            has_run_out = getattr(self._trainer.callback_handler.train_dataloader, "_stop_iteration", False)
            if not (has_run_out and self.session.local_steps):
                raise
            self._batches = []
            items = None
        self._trainer.control.should_epoch_stop |= not self._batches
        return self._batches, items

    def _with_evaluation_weights(self, log_save_evaluate: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        control = self._trainer.control
        if self.session.preempted:
            control.should_evaluate = False
        reads_weights = control.should_evaluate or control.should_save
        if not (self._training.active and reads_weights):
            log_save_evaluate(*args, **kwargs)
            return
        weights = self._training.weights
        with weights.for_evaluation() if control.should_evaluate else weights.for_checkpoint():
            log_save_evaluate(*args, **kwargs)
            self._trainer.optimizer.train()  # a schedule-free optimizer shifts the weights when its mode changes
        self._training.set_rates()

    def _end(self, on_train_end: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._training.finish(stopped_early=False)  # a subclass with its own loop has not called _run_epoch()
        with self._training.ending():
            return on_train_end(*args, **kwargs)

    def _show_run_progress(self, callback: Any) -> None:
        """Make a progress bar count global steps. The Trainer's own state keeps counting this learner's."""

        def draw(hook: Callable[..., Any], args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
            step, steps = self.session.progress.step, self.session.progress.steps
            bar = getattr(callback, "training_bar", getattr(callback, "training_tracker", None))
            if bar is not None:  # add_callback() puts this callback after the bar, which is then already open
                bar.total = steps
            return hook(args, replace(state, global_step=step, max_steps=steps), control, **kwargs)

        def complete(hook: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            callback.on_step_end(*args, **kwargs)
            return draw(hook, *args, **kwargs)

        for name, wrapper in (("on_train_begin", draw), ("on_step_end", draw), ("on_train_end", complete)):
            self._training.wrap(callback, name, wrapper)


def callback_of(trainer: Any) -> DilocoCallback | None:
    return next((each for each in trainer.callback_handler.callbacks if isinstance(each, DilocoCallback)), None)


def install(trainer: Any, callback: DilocoCallback) -> None:
    """Add the callback, unless the Trainer has it, and make train() go through it."""
    if callback_of(trainer) is None:
        trainer.add_callback(callback)
    if getattr(trainer.train, "func", None) != callback.train:  # attach() may be called twice
        trainer.train = partial(callback.train, trainer, trainer.train)


def _resumed_step(state: TrainerState, steps_per_epoch: int | None) -> int:
    """Return how many of this script's steps the loaded checkpoint has completed, or 0 without a checkpoint.

    A job in epochs has more steps on fewer GPUs, as when `diloco up` divides them. Its progress is converted.
    """
    recorded = state.stateful_callbacks.get(_STATE_KEY, {})
    step: int = state.global_step + recorded.get("step_offset", 0)
    if not (step and steps_per_epoch):
        return step
    epochs: float = step / (recorded["steps_per_epoch"] or steps_per_epoch) if recorded else state.epoch
    return round(epochs * steps_per_epoch)


def _run_of(checkpoint: str) -> str | None:
    """Return the name of the run that saved a checkpoint, or None if there was none or the checkpoint is incomplete."""
    try:
        state = json.loads((Path(checkpoint) / "trainer_state.json").read_bytes())
        return str(state["stateful_callbacks"][_STATE_KEY]["run"])
    except (OSError, ValueError, KeyError):
        return None


def _last_checkpoint_step(directory: str) -> int:
    """Return the highest N of the directory's `checkpoint-N` folders, or 0."""
    last = get_last_checkpoint(directory) if Path(directory).is_dir() else None
    return int(last.rpartition("-")[2]) if last else 0


def _exclude_runs_from_uploads(output: Path) -> None:
    """Keep run folders, which hold secret keys, off the Hub if they are inside the output, as with output_dir=".".

    The Trainer has no option for that, so this extends the list of patterns that every upload skips.
    """
    for lock in [*output.glob("*/up.lock"), *output.glob("*/*/up.lock")]:
        pattern = f"{glob.escape(str(lock.parent.relative_to(output)))}/*"
        if RunFolder(lock.parent).holds_run and pattern not in DEFAULT_IGNORE_PATTERNS:
            DEFAULT_IGNORE_PATTERNS.append(pattern)


def _is_given_in_epochs(args: TrainingArguments, steps_per_epoch: int | None) -> bool:
    """Whether the user has set the length in epochs. axolotl converts those to max_steps, with its own rounding."""
    if args.max_steps <= 0:
        return True
    if steps_per_epoch is None or type(args).__module__.partition(".")[0] != "axolotl":
        return False
    epochs = args.num_train_epochs
    return math.isclose(args.max_steps, epochs * steps_per_epoch, rel_tol=0.05, abs_tol=epochs)


def _divisible_accumulation(trainer: Any, loader: Any) -> int:
    """Return the Trainer's gradient accumulation if it may change during training, and otherwise 1."""
    # GRPO and its relatives generate for several micro-batches at once, and index the result by the accumulation.
    generates = hasattr(trainer, "reward_funcs") or any(hasattr(each, "repeat_count") for each in samplers_of(loader))
    balances_steps = getattr(trainer.args, "train_sampling_strategy", None) == "batch_rebalance"
    has_own_divisor = trainer.is_deepspeed_enabled or trainer.accelerator.gradient_accumulation_steps > 1
    is_fixed = generates or balances_steps or has_own_divisor
    return 1 if is_fixed else int(trainer.args.gradient_accumulation_steps)


def _couples_rows(trainer: Any) -> bool:
    """Return whether the trainer's loss is known to compare the rows of a batch, so that a smaller one changes it."""
    classes = type(trainer).__mro__
    has_in_batch_negatives = any(cls.__module__.startswith("sentence_transformers") for cls in classes)
    estimates_kl_in_batch = any(cls.__name__.endswith("KTOTrainer") for cls in classes)
    compares_generations = hasattr(trainer, "reward_funcs")  # GRPO and RLOO
    return has_in_batch_negatives or estimates_kl_in_batch or compares_generations


def _loss_should_fall(trainer: Any) -> bool | None:
    """Return whether the training loss should fall: True for known supervised code, False for RL, None if unknown."""
    if hasattr(trainer, "reward_funcs"):
        return False
    owners = [cls for cls in type(trainer).__mro__ if vars(cls).keys() & {"compute_loss", "training_step"}]
    is_known_trainer = all(cls.__name__ in _SUPERVISED_TRAINERS and _is_library_class(cls) for cls in owners)
    model = trainer.accelerator.unwrap_model(trainer.model, keep_torch_compile=False)
    is_supervised = is_known_trainer and trainer.compute_loss_func is None and _is_library_class(type(model))
    return True if is_supervised else None


def _is_library_class(cls: type) -> bool:
    return cls.__module__.partition(".")[0] in ("transformers", "trl", "peft")


def _request_last_checkpoint(args: TrainingArguments, state: TrainerState, control: TrainerControl) -> None:
    """Request the evaluation and the checkpoint that the Trainer makes when it reaches max_steps."""
    DefaultFlowCallback().on_step_end(args, replace(state, max_steps=state.global_step), control)
