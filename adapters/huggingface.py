"""Callback that makes a Hugging Face Trainer a learner."""

from __future__ import annotations

import signal
import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from importlib.util import find_spec
from typing import Any

import torch
from torch import nn
from torch.optim import SGD, Optimizer
from torch.optim.lr_scheduler import LambdaLR

from ..common.errors import MissingLibrary, SettingError
from ..learner.session import Session, join
from .learning_rate import follow_run, steps_in_run

if find_spec("transformers") is None:
    raise MissingLibrary.of(__name__, "transformers[torch]>=5", extra="huggingface")

from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments, get_scheduler


class DilocoCallback(TrainerCallback):  # type: ignore[misc]
    """Joins the run at `address` when training begins, and stops training when the run finishes.

    Trainer.train() raises the same errors as join() and Session.step(). On SIGTERM, the learner uploads its unmerged
    work after the current step, and train() raises SystemExit(143).

    Args:
        address: The broker's address, tcp://HOST:PORT.
        **options: Keyword arguments for join(), such as `key`.

    Example::

        Trainer(model, args, train_dataset=..., callbacks=[DilocoCallback("tcp://10.0.0.5:5550")]).train()
    """

    session: Session
    """The session of the current or last training."""

    def __init__(self, address: str, **options: Any) -> None:
        self._address, self._options = address, options
        self._shown = ExitStack()
        """Open while the model holds the global weights."""
        self._close: Callable[[], Any] = lambda: None
        self._tokens = 0
        """Counted by the Trainer as of the last step."""
        self._batches = 1
        """Micro-batches of the current step, including the one in progress."""
        self._loss: float | None = None
        """Logged since the last step."""
        self._set_rates: Callable[[], None] = lambda: None

    def on_train_begin(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        *,
        model: nn.Module,
        optimizer: Optimizer,
        lr_scheduler: Any,
        processing_class: Any = None,
        **_: Any,
    ) -> None:
        if args.load_best_model_at_end:
            raise SettingError("load_best_model_at_end would replace the run's final weights; leave it out")
        if state.global_step >= state.max_steps:
            raise SettingError(
                f"none of this Trainer's {state.max_steps} steps is left; raise max_steps or num_train_epochs"
            )
        if "joined" in vars(state):  # left there by the other callback: of the Trainer, callbacks see only its state
            vars(state)["joined"].close("failed")
            raise SettingError("this Trainer has two DilocoCallbacks; a learner needs one")
        if args.include_num_input_tokens_seen == "no":
            args.include_num_input_tokens_seen = "all" if processing_class is None else "non_padding"
        self._tokens, self._loss = state.num_input_tokens_seen, None
        self.on_step_begin()  # these two matter if the last training has failed
        self._close()
        options: dict[str, Any] = {"leave_on_sigterm": threading.current_thread() is threading.main_thread()}
        self.session = vars(state)["joined"] = join(self._address, model, optimizer, **options | self._options)
        # No hook is called when training fails: then this is called at exit, or when the Trainer is deleted.
        self._close = weakref.finalize(self, _leave_after_error, self.session)
        steps = state.max_steps
        if not _is_built_from(args, lr_scheduler, steps):
            steps = steps_in_run(lr_scheduler, self.session, steps)
        self._set_rates = follow_run(lr_scheduler, self.session, steps)

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        self._shown.close()
        self._batches = 1

    def on_substep_end(self, *_: Any, **__: Any) -> None:
        self._batches += 1

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, *, train_dataloader: Any, **_: Any
    ) -> None:
        tokens, self._tokens = state.num_input_tokens_seen - self._tokens, state.num_input_tokens_seen
        loss, self._loss = self._loss, None
        own = (tokens + args.process_index) // args.world_size  # the Trainer counts those of all processes
        if not state.num_input_tokens_seen:  # the batches lack the model's main input
            args.include_num_input_tokens_seen = "no"  # otherwise the Trainer warns about every batch
            own = self._batches * state.train_batch_size
            # The last batch of an epoch may be incomplete. With several processes, accelerate fills it up.
            if args.world_size == 1 and getattr(train_dataloader, "end_of_dataloader", False):
                own -= (state.train_batch_size - max(0, train_dataloader.remainder)) % state.train_batch_size
        self._set_rates()  # those of this step, which the Trainer's schedule has replaced by its next ones
        try:
            control.should_training_stop |= not self.session.step(tokens=own, loss=loss)
        except BaseException as error:
            self.session.__exit__(type(error), error, None)
            raise
        self._set_rates()
        if self.session.preempted:  # now, because a checkpoint could use up the notice
            self.session.close()
        self._show_global_weights(control)

    def on_epoch_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        self._show_global_weights(control)

    def on_log(self, *_: Any, logs: dict[str, float], **__: Any) -> None:
        self._loss = logs.get("loss", self._loss)

    def on_train_end(self, *_: Any, **__: Any) -> None:
        self._shown.close()
        self.session.close()
        if self.session.preempted:  # otherwise the script would treat the model as final and exit with 0
            raise SystemExit(128 + signal.SIGTERM)

    def _show_global_weights(self, control: TrainerControl) -> None:
        """For an evaluation or a checkpoint, which follow now; no hook is called right before them."""
        self._shown.close()
        if self.session.preempted:
            control.should_evaluate = False
        elif control.should_evaluate or control.should_save:
            self._shown.enter_context(self.session.global_weights())


def _is_built_from(args: TrainingArguments, scheduler: Any, steps: int) -> bool:
    """Whether `scheduler` is the schedule that `args` describe. Callbacks are not told whether the Trainer built it."""
    if not isinstance(scheduler, LambdaLR):
        return False
    optimizer = SGD([torch.zeros(())], lr=scheduler.optimizer.defaults.get("lr") or args.learning_rate)
    warmup = args.get_warmup_steps(steps)
    described = get_scheduler(args.lr_scheduler_type, optimizer, warmup, steps, args.lr_scheduler_kwargs)
    # Partial functions compare by identity; their repr holds the function and its arguments.
    return isinstance(described, LambdaLR) and repr(described.lr_lambdas[0]) == repr(scheduler.lr_lambdas[0])


def _leave_after_error(session: Session) -> None:
    interrupted = isinstance(getattr(sys, "last_value", None), KeyboardInterrupt)
    session.close("stopped" if interrupted else "failed")
