"""attach(), which turns a Hugging Face or Lightning Trainer into a learner."""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from typing import Any

from ..common.errors import SettingError
from ..common.log import get_logger
from ..common.process import outcome
from ..learner.arguments import check_options, names_a_run
from ..learner.session import join
from ..learner.terminal import configure_script_log

log = get_logger("learner")

_ADAPTERS = {"transformers": "huggingface", "lightning": "lightning", "pytorch_lightning": "lightning"}
"""Maps the top-level package of a Trainer class to the name of its adapter module."""


@outcome.records_errors
def attach(
    trainer: Any,
    address: str | Sequence[str] | None = None,
    *,
    stop_run: bool = True,
    share_rows: bool = True,
    **options: Any,
) -> Any:
    """Make a Hugging Face or Lightning Trainer join the run when it trains.

    Call this function before train() or fit(), which then return with the run's final weights in the model. The script
    keeps its length, its learning rate schedule and its checkpoints (see docs/train/trainers.md). `diloco up` and
    `diloco learner` call it for a script that does not.

    If neither `address` nor the environment names a broker, the Trainer is left unchanged and trains alone. Otherwise,
    train() and fit() raise the same errors as join() and Session.step(). On SIGTERM, the learner uploads its unmerged
    work after the current step, and they raise SystemExit(143).

    Args:
        trainer: A Trainer of transformers or Lightning, or a subclass such as those of TRL.
        address: The broker's address, a list of addresses, or an invitation, as in join().
        stop_run: What to do when another callback stops the Trainer. If True, end the run for all learners, provided
            that this learner has the permission. If False, only leave the run, which suits a job's time limit.
        share_rows: Whether the learners divide the loader's batches among themselves. Each then starts at
            a different point of an epoch, so pass False for a curriculum, or a sampler that adapts to the loss.
            A curriculum also needs `--steps`, or no learner reaches its end.
        **options: Keyword arguments for join(), such as `data`, `tensors` or `key`. `job` may be a dict of the fields
            in which it differs from what the Trainer's arguments imply.

    Returns:
        The Trainer's DilocoCallback, whose `session` is set once training begins, or None if the Trainer trains alone.
        If the Trainer already has such a callback, that one is used.

    Raises:
        SettingError: `trainer` is not a supported Trainer, an option is unknown, or options are given for a Trainer
            that already has a callback.

    Examples:
        ```python
        trainer = Trainer(model, args, train_dataset=rows)
        decoupled_diloco.attach(trainer)
        trainer.train()
        ```
    """
    configure_script_log()
    check_options(join, options)
    adapter = _adapter_for(trainer)
    callback = adapter.callback_of(trainer)
    if callback is None and not names_a_run(address):
        log.info("training_alone", message="no broker is named, so this Trainer trains without a run")
        return None
    if callback is None:
        callback = adapter.DilocoCallback(address, stop_run=stop_run, share_rows=share_rows, **options)
    elif address is not None or options or not (stop_run and share_rows):
        raise SettingError("this Trainer already has a DilocoCallback; remove it, and pass all options to attach()")
    adapter.install(trainer, callback)
    return callback


def _adapter_for(trainer: object) -> Any:
    for cls in type(trainer).__mro__:
        if cls.__name__ == "Trainer" and (name := _ADAPTERS.get(cls.__module__.partition(".")[0])):
            return import_module(f"..{name}", __name__)
    raise SettingError(
        f"attach() needs a Trainer of transformers or Lightning, not a {type(trainer).__name__}; in any other loop, "
        "call decoupled_diloco.join_epochs() or join()"
    )
