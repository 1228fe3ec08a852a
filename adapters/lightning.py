"""Callback that makes a Lightning Trainer a learner."""

from __future__ import annotations

import math
import signal
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from torch import Tensor
from torch.utils import _pytree as pytree

from ..common.errors import MissingLibrary, SettingError
from ..learner.checks.step_counter import PendingTokens
from ..learner.session import Session, join
from .learning_rate import follow_run, steps_in_run

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer

LIBRARIES = [name for name in ("lightning", "pytorch_lightning") if find_spec(name)]
"""Two packages of one library. Each has a class Callback of its own, and its Trainer may ask for that one."""
if not LIBRARIES:
    raise MissingLibrary.of(__name__, "lightning>=2.4", extra="lightning")
IMPORTED = [name for name in LIBRARIES if name in sys.modules]


class DilocoCallback(*(import_module(name).Callback for name in IMPORTED or LIBRARIES)):  # type: ignore[misc]
    """Joins the run at `address` when training begins, and stops training when the run finishes.

    Trainer.fit() raises the same errors as join() and Session.step(). On SIGTERM, the learner uploads its unmerged
    work after the current batch, and fit() raises SystemExit(143).

    Args:
        address: The broker's address, tcp://HOST:PORT.
        **options: Keyword arguments for join(), such as `key`.

    Example::

        Trainer(callbacks=[DilocoCallback("tcp://10.0.0.5:5550")]).fit(module, batches)
    """

    def __init__(self, address: str, **options: Any) -> None:
        self.session: Session | None = None
        """None unless fit() trains."""
        self.finished = False
        """Whether the last fit() trained until the end of the run."""
        self._address, self._options = address, options
        self._shown = ExitStack()
        """Open while the model holds the global weights."""
        self._validates = False
        self._pending, self._steps = PendingTokens([]), 0
        self._set_rates: list[Callable[[], None]] = []

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if sum(isinstance(each, DilocoCallback) for each in trainer.callbacks) > 1:
            raise SettingError("this Trainer has two DilocoCallbacks; a learner needs one")
        self.session = join(self._address, pl_module, trainer.optimizers, **self._options)
        self._pending, self._steps = PendingTokens(list(pl_module.parameters())), trainer.global_step
        self._set_rates = []
        for each in trainer.lr_scheduler_configs:
            steps = math.inf
            if pl_module.automatic_optimization and each.interval == "step":
                steps = steps_in_run(each.scheduler, self.session, trainer.estimated_stepping_batches, each.frequency)
            self._set_rates.append(follow_run(each.scheduler, self.session, steps))

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if loss is not None or not pl_module.automatic_optimization:  # training_step() returns None to skip a batch
            self._pending.count += _tokens(batch)
        if self.session is None or trainer.global_step == self._steps:  # gradients accumulate
            if not pl_module.automatic_optimization:
                self._pending.watch_gradients()
            return
        tokens, self._steps = self._pending.take(), trainer.global_step
        for set_rates in self._set_rates:  # those of this step, which the schedules have replaced by their next ones
            set_rates()
        if not self.session.step(tokens=tokens, loss=loss):
            trainer.should_stop = True
        for set_rates in self._set_rates:
            set_rates()

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self.session is not None:
            self._shown.enter_context(self.session.global_weights())
            self._validates = True

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._shown.close()
        self._validates = False

    def on_save_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        if self.session is not None and not self._validates:
            with self.session.global_weights():
                checkpoint["state_dict"] = {name: each.clone() for name, each in checkpoint["state_dict"].items()}

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self.session is None:
            raise SettingError("this Trainer had no steps to take; raise max_steps or max_epochs, or give it batches")

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        if isinstance(exception, SystemExit) and exception.code is None and trainer.received_sigterm:
            exception.code = 128 + signal.SIGTERM  # Lightning would exit with 0, and a scheduler would not restart it
            if trainer.world_size == 1:  # with several processes, Lightning itself repeats the signal
                signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a second one exits at once
            self._leave(None)
        else:
            self._leave(exception)

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        self._leave(None)

    def _leave(self, error: BaseException | None) -> None:
        self._shown.close()
        self._validates = False
        if self.session is not None:
            self.session.__exit__(type(error), error, None)
            self._pending.take()
            self.finished = self.session.finished
            self.session, self._set_rates = None, []


def _tokens(batch: Any) -> int:
    """Tokens without padding, if the batch says which are; else the elements of its first tensor, or, if those are not
    whole numbers, its samples.
    """
    if isinstance(batch, Mapping) and "attention_mask" in batch:
        return int(batch["attention_mask"].sum())
    first = next((leaf for leaf in pytree.tree_leaves(batch) if isinstance(leaf, Tensor) and leaf.ndim), None)
    if first is None:
        return 1
    return len(first) if first.is_floating_point() else first.numel()
