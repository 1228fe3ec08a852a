"""Decoupled DiLoCo: train one model on distant, heterogeneous and unreliable machines.

Start with `join_epochs` for a loop over epochs, `join` for any other loop, or `attach` for a Hugging Face or Lightning
Trainer. Names that need torch are imported on first use, so that the broker never loads it.

To read a page that a docstring cites, pass its path to `diloco docs`.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from .common.data.job import Job
from .common.errors import DilocoError, Diverged, LimitReached, Orphaned, PeerLost, Refused, RunStopped, SettingError
from .common.version import __version__

if TYPE_CHECKING:
    from .adapters.attach import attach
    from .adapters.epoch_loop import EpochLoop, join_epochs
    from .learner.data.shards import Shards
    from .learner.observer import Observer
    from .learner.options import DataOptions, TensorOptions
    from .learner.session import Session, join

__all__ = [
    "DataOptions",
    "DilocoError",
    "Diverged",
    "EpochLoop",
    "Job",
    "LimitReached",
    "Observer",
    "Orphaned",
    "PeerLost",
    "Refused",
    "RunStopped",
    "Session",
    "SettingError",
    "Shards",
    "TensorOptions",
    "__version__",
    "attach",
    "join",
    "join_epochs",
]

_MODULES = {
    "attach": ".adapters.attach",
    "join_epochs": ".adapters.epoch_loop",
    "EpochLoop": ".adapters.epoch_loop",
    "join": ".learner.session",
    "Session": ".learner.session",
    "Shards": ".learner.data.shards",
    "Observer": ".learner.observer",
    "DataOptions": ".learner.options",
    "TensorOptions": ".learner.options",
}


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(_MODULES[name], __name__), name)


def __dir__() -> list[str]:
    return list(__all__)
