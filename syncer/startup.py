"""Startup of a syncer: reads the disk, discovers the epoch and takes a higher one."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from ..common.config import SyncerConfig
from ..common.errors import SettingError
from ..common.registry.keys import RedisKeys
from ..common.registry.registry import Registry
from .epoch_discovery import EpochDiscovery, KnownEpochs
from .storage.checkpoint import Checkpoints, Restored
from .storage.log import Log
from .storage.model_file import check_model_file


@dataclass(frozen=True)
class Start:
    """What a syncer begins with."""

    epoch: int
    """Durable, and above all others."""
    restored: Restored | None
    """The newest checkpoint; None in a new run."""
    log: Log


def begin(
    config: SyncerConfig,
    checkpoints: Checkpoints,
    discovery: EpochDiscovery,
    registry: Registry,
    stopped: Callable[[], bool],
) -> Start | None:
    """Make the new epoch durable. Returns None, with nothing published or written, if `stopped` meanwhile: a syncer
    with an incomplete discovery must not publish.

    SettingError if the directory is in use, or is empty while the run exists elsewhere.
    """
    restored = checkpoints.restore(config.settings)
    if restored is None and config.init is not None:
        check_model_file(config.init)
    known = discovery.survey(stopped)
    if stopped():
        return None
    stored_epoch, stored_versions = registry.stored_epoch(), registry.stored_versions()
    if restored is None:
        _refuse_foreign(config, known, stored_versions)
    log = checkpoints.log
    epoch = log.take_over(above=max(stored_epoch, known.epoch(log.entry(last).epoch if (last := log.last()) else 0)))
    registry.write_epoch(epoch)
    return Start(epoch, restored, log)


def _refuse_foreign(config: SyncerConfig, known: KnownEpochs, stored: Mapping[int, int]) -> None:
    """SettingError if the directory is empty while the run exists elsewhere: it must not begin a second time."""
    where, name = config.directory, config.settings.run
    if known.is_served:
        raise SettingError(
            f"run {name} is already served on {config.broker}, and {where} holds nothing of it; "
            "choose another --run name, or give the directory in which it began"
        )
    if known.knows_merges:
        raise SettingError(
            f"learners of run {name} are on {config.broker}, and {where} holds nothing of it; "
            "give the directory in which it began, or stop those learners and start the run again"
        )
    if stored:
        raise SettingError(
            f"Redis has a model of run {name}, but {where} holds nothing of it; give the directory in which it began, "
            f"or delete the keys {RedisKeys(name).all} and start the run again"
        )
