"""`diloco rescue`: finds the run's folder and storage, either of which may be gone, and rebuilds both."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from ..common.config import RunSettings, SyncerConfig, check_name
from ..common.errors import SettingError
from ..common.net.auth_keys import held_key, run_of
from ..common.process.loading import loading
from ..common.run.folder import RUNS, RunFolder, Setup
from .run_storage import external_location, stored_setup


def rescue_config(given: Mapping[str, Any]) -> SyncerConfig:
    """Return the configuration for the `given` options, with default run settings. Raises SettingError."""
    run = run_of(held_key(given.get("key"), "syncer"), given.get("run", ""), given.get("key"))
    with suppress(SettingError):  # damaged
        if not run and (stored := stored_setup(given.get("storage", ""))):
            run = stored.settings.run
    folder = RunFolder((given.get("directory") or RUNS / check_name("--run", run or RunSettings.run)).absolute())
    local = _local_setup(folder) or Setup(settings=RunSettings(run=run or RunSettings.run), task=None)
    if run not in ("", local.settings.run):
        raise SettingError(f"{folder.name} holds run {local.settings.run}, not {run}; use a different --dir")
    storage = external_location(folder, given.get("storage") or local.storage)
    known = {"settings": local.settings, "task": None, "storage": storage, "directory": folder.path / "global"}
    return SyncerConfig.of({**given, **known})


def rescue_run(config: SyncerConfig, exclude: Collection[str], timeout_seconds: float) -> SyncerConfig:
    """Rebuild the run from its learners, and return the configuration of the syncer that continues it."""
    with loading():
        from ..syncer.rescue.rebuild import rebuild

    folder = RunFolder(config.directory.parent)
    try:
        config.directory.mkdir(parents=True, exist_ok=True)
        setup, before = rebuild(config, exclude, timeout_seconds), _local_setup(folder)
        (folder.path / "logs").mkdir(exist_ok=True)
        folder.write_setup(replace(setup, storage=config.storage, local=before.local if before else None))
    except OSError as error:
        raise SettingError(f"cannot write {folder.name}: {error.strerror}; use a different --dir") from error
    finally:
        with suppress(OSError):  # if the rescue was refused, a later syncer must find a new folder empty
            config.directory.rmdir()
    return replace(config, settings=setup.settings, task=setup.task, data_hash=setup.data_hash)


def _local_setup(folder: RunFolder) -> Setup | None:
    try:
        return folder.setup()
    except SettingError:  # missing or damaged
        return None
