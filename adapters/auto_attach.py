"""Import hooks that make the Trainer of a launched command join the run, without a change to its code.

The launchers load them through autoload/sitecustomize.py. They run in every Python process of the command, so they
import neither torch nor a trainer. Only train() and fit() are wrapped, so a Trainer that only evaluates never joins.
A loop that uses Accelerate or Fabric cannot join by itself, so it fails at its first backward() unless it has joined.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from functools import cache, partial
from importlib import import_module
from typing import Any

from wrapt import register_post_import_hook, wrap_function_wrapper

from ..common.config import variable
from ..common.errors import SettingError
from ..common.process import outcome


def install() -> None:
    """Wrap the training method of each supported Trainer, as soon as its module is imported."""
    register_post_import_hook(lambda module: wrap_function_wrapper(module, "Trainer.train", _train), _HUGGING_FACE)
    for name in _LIGHTNING:
        register_post_import_hook(lambda module: wrap_function_wrapper(module, "Trainer.fit", _fit), name)
    for name, method in BACKWARD_METHODS.items():
        register_post_import_hook(partial(wrap_function_wrapper, name=method, wrapper=_backward), name)


_HUGGING_FACE = "transformers.trainer"
_LIGHTNING = ("lightning.pytorch.trainer.trainer", "pytorch_lightning.trainer.trainer")
BACKWARD_METHODS = {
    "accelerate.accelerator": "Accelerator.backward",
    "lightning.fabric.fabric": "Fabric.backward",
    "lightning_fabric.fabric": "Fabric.backward",
}
_SESSION_MODULE = f"{__name__.partition('.')[0]}.learner.session"
_NOT_JOINED = (
    "this script calls {}.backward() without having joined the run, so it would train alone. Unlike a Trainer, "
    + outcome.HOW_A_LOOP_JOINS
    + ". To train one stage of a command alone, start that stage with `env -u DILOCO_BROKER`"
)


def _train(train: Callable[..., Any], trainer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    callback = _callback_for(trainer, "huggingface")
    if callback is None or callback.is_training:  # after an explicit attach(), the call has come through the callback
        return train(*args, **kwargs)
    return callback.train(trainer, train, *args, **kwargs)


def _fit(fit: Callable[..., Any], trainer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    _callback_for(trainer, "lightning")
    return fit(*args, **kwargs)


def _backward(backward: Callable[..., Any], owner: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    # A script that has loaded our API decides for itself when to join. A Trainer has loaded it by now.
    if _SESSION_MODULE not in sys.modules and os.environ.get(variable("broker")):
        _refuse_loop(owner)
    return backward(*args, **kwargs)


@outcome.records_errors
def _refuse_loop(owner: object) -> None:
    raise SettingError(_NOT_JOINED.format(type(owner).__name__))


@outcome.records_errors
def _callback_for(trainer: Any, library: str) -> Any:
    """Return the trainer's DilocoCallback, or None. Attach one first, unless the script uses our API itself."""
    is_automatic = not _script_uses_our_api() and bool(os.environ.get(variable("broker")))
    adapter = import_module(f"..{library}", __name__)
    if is_automatic and adapter.callback_of(trainer) is None:
        from ..common.log import get_logger  # noqa: PLC0415 - most processes never get here
        from ..learner.open_sessions import open_sessions  # noqa: PLC0415
        from .attach import attach  # noqa: PLC0415

        open_sessions.has_automatic_trainer = True
        attach(trainer)
        if os.environ.get("RANK", "0") == "0":
            message = f"this {type(trainer).__name__} joins the run automatically"
            get_logger("learner").info("trainer_attached", message=message)
    return adapter.callback_of(trainer)


@cache
def _script_uses_our_api() -> bool:
    """Whether the script has loaded join(), attach() or a callback. Cached, because the hooks then load them too."""
    return _SESSION_MODULE in sys.modules
