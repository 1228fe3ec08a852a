"""Keeps a local run folder consistent with the run's --storage, which is authoritative."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from ..common.config import SyncerConfig, storage_location
from ..common.errors import LOST_STORAGE_ADVICE, SettingError
from ..common.run.folder import MANIFEST, VERSION_ZERO, RunFolder, Setup
from ..common.run.stored import decode
from ..syncer.protocol.bookkeeping import EntryState
from ..syncer.storage.backend import open_storage, patiently, persistently, reported
from ..syncer.storage.catalog import kept_models
from ..syncer.storage.lease import KEY as LEASE
from ..syncer.storage.lease import LeaseWatch
from ..syncer.storage.log import PREFIX, Log
from ..syncer.storage.run_setup import KEY, claim, read_setup, write_setup


def stored_setup(given: str) -> Setup | None:
    """Return the settings of the run in --storage `given`; None if it is '' or holds no run."""
    if not given:
        return None
    with reported(open_storage(given)) as storage:
        _refuse_run_folder(str(storage))
        return read_setup(storage)


def required_setup(given: str) -> Setup:
    """Return the settings of the run in --storage `given`. Raises SettingError if it holds no run."""
    if (setup := stored_setup(given)) is None:
        raise SettingError(f"{storage_location(given)} holds no run; check --storage")
    return replace(setup, storage=storage_location(given))


def external_location(folder: RunFolder, given: str) -> str:
    """Return the normalized location of --storage `given`, or '' if it is the default inside the run's folder."""
    location = storage_location(given) if given else ""
    if location and folder.path.is_relative_to(location):
        raise SettingError(f"--storage {location} contains the run's folder; choose a different --storage or --dir")
    _refuse_run_folder(location)
    return "" if location == str(folder.path / "global") else location


def _refuse_run_folder(location: str) -> None:
    """Reject a run's folder as storage: it has a settings.json but no checkpoints, so the run would start over."""
    folder = RunFolder(Path(location))
    if folder.path.is_absolute() and folder.holds_run and (folder.path / "logs").is_dir():
        raise SettingError(f"--storage {location} is a run's folder; its storage is {folder.storage_location}")


def create_run(path: Path, setup: Setup, given: str, *, is_stored: bool = False) -> RunFolder:
    """Create a run's folder, and reserve --storage `given` unless the run `is_stored` there already."""
    try:
        os.fsencode(path.absolute()).decode("utf-8")  # safetensors can only open UTF-8 paths
    except UnicodeDecodeError as error:
        raise SettingError(f"the name of {path} is not valid UTF-8; choose a different directory") from error
    setup = replace(setup, storage=external_location(RunFolder(path.absolute()), given))
    folder = RunFolder.create(path, setup)
    try:
        if setup.storage and not is_stored:
            with reported(open_storage(setup.storage)) as storage:
                patiently(storage.probe)
                claim(storage, setup)
    except BaseException:  # the corrected command must find an empty folder
        (folder.path / KEY).unlink()
        (folder.path / "logs").rmdir()
        raise
    return folder


def current_setup(folder: RunFolder, given: str, *, waits: bool = False) -> Setup:
    """Return an existing run's settings, including any change of length that another machine has stored.

    With `waits`, I/O errors of the storage that was used last are retried until it works again.

    Raises:
        SettingError: The storage, which is `given` or else the one used last, does not hold this run.
    """
    local = folder.setup()
    location = external_location(folder, given or local.storage)
    with reported(open_storage(location or folder.path / "global")) as storage:
        retry = persistently if waits and location == local.storage else patiently
        stored = retry(lambda: read_setup(storage))
    uses_default_storage = not location and not local.storage
    if uses_default_storage:
        _refuse_emptied(folder)
    may_have_new_length = stored is not None and (local.open_length or stored.applied_options != local.applied_options)
    if uses_default_storage and not may_have_new_length:
        return local
    if stored is None:
        remedy = f"restore it, or {LOST_STORAGE_ADVICE}"
        if location != local.storage:
            remedy = f"omit --storage, or stop the run and copy everything from {folder.storage_location} there"
        raise SettingError(f"{storage} does not hold the run in {folder.name}; {remedy}")
    setup = replace(stored, local=local.local, storage=location)
    expected = replace(local.with_length(stored.settings), open_length=stored.open_length, storage=location)
    expected = replace(expected, max_time=stored.max_time, applied_options=stored.applied_options)
    if setup != expected:  # they differ in more than their length
        raise SettingError(
            f"{storage} holds a different run ({stored.settings.run}) than {folder.name}; "
            "correct --storage, or continue that run in an empty --dir"
        )
    return setup


def _refuse_emptied(folder: RunFolder) -> None:
    """Reject a run whose default storage was deleted. It would start over, and then overwrite its trained model."""
    if may_have_begun(folder.storage_location) or not folder.has_merged():
        return
    remedy = LOST_STORAGE_ADVICE
    if folder.model.is_file():
        remedy = f"start a new run with --init {folder.name}/{folder.model.name}"
    raise SettingError(f"the checkpoints of {folder.name} are missing; restore {folder.name}/global, or {remedy}")


def save_setup(folder: RunFolder, setup: Setup, *, changes_length: bool, waits: bool = False) -> None:
    """Check that the storage is usable, and record the settings there and in the folder.

    Without `changes_length`, external storage is left unchanged, because the active syncer may be writing the run's
    length to it. With `waits`, a run that has begun waits for full or failing storage, as its learners may be training.
    """
    with reported(open_storage(setup.storage or folder.path / "global")) as storage:
        retry = persistently if waits and may_have_begun(str(storage)) else patiently
        retry(lambda: storage.probe(is_shared=bool(setup.storage)))
        if changes_length or not setup.storage:
            retry(lambda: write_setup(storage, setup))
    if setup != folder.setup():
        folder.write_setup(setup)


def refuse_if_served(folder: RunFolder, setup: Setup) -> None:
    """Raise SettingError if a live syncer holds the run's lease, on this machine or another."""
    directory = folder.path / "global"
    with reported(open_storage(setup.storage or directory)) as storage:
        holder = patiently(LeaseWatch(Log(storage), directory, SyncerConfig.lease_seconds).live_holder)
    if holder:
        raise SettingError(
            f"run {setup.settings.run} is already served by syncer {holder}; stop that one first, "
            "or start a spare with `diloco syncer`"
        )


def reached_step(folder: RunFolder, setup: Setup) -> int:
    """Return the global step from which a stopped run continues. Raises SettingError if it is still served."""
    refuse_if_served(folder, setup)
    with reported(open_storage(setup.storage or folder.path / "global")) as storage:
        models = kept_models(storage)
        steps = [model.step for model in models]
        log = Log(storage)
        covered = max((model.checkpoint.position for model in models if model.checkpoint), default=0)
        # After a crash, the log is further along. Its last entries may be takeovers, which have no records.
        for number in range(log.last(), covered, -1):
            if records := log.entry(number).records:
                steps.append(decode(records[0], EntryState).bookkeeping.rounds.clock.step)
                break
    return max(steps, default=setup.settings.start_step)


def may_have_begun(location: str) -> bool:
    """Return whether the storage holds the run's initial model (version 0). Unreadable storage counts as True."""
    try:
        return bool(open_storage(location).list(f"{VERSION_ZERO}/{MANIFEST}"))
    except OSError:
        return True


def release(location: str) -> None:
    """Delete the files of a run that never began from its storage, so that it can be reused. Errors are ignored."""
    storage = open_storage(location)
    with suppress(OSError):
        for key in (*storage.list(f"{VERSION_ZERO}/"), *storage.list(PREFIX), LEASE, KEY):
            storage.delete(key)


@contextmanager
def temporary_run_folder(given: str, run: str, to: Path | None) -> Iterator[RunFolder]:
    """Yield a temporary run folder for exporting from --storage `given`.

    It is created next to the export's target `to`, because that disk should have room for a model.
    """
    if to is None:
        raise SettingError("--storage needs --to FILE.safetensors or --to FOLDER")
    setup = required_setup(given)
    check_run_name(setup, run)
    try:
        scratch = TemporaryDirectory(prefix=".export-", dir=next(filter(Path.is_dir, to.absolute().parents)))
    except OSError as error:
        raise SettingError(f"cannot write {to}: {error.strerror}") from error
    with scratch as path:
        yield RunFolder.create(Path(path) / setup.settings.run, setup)


def check_run_name(stored: Setup, run: str) -> None:
    """Raise SettingError if `run` is a name that differs from the stored run's."""
    if run not in ("", stored.settings.run) and "/" not in run:
        raise SettingError(f"{stored.storage} holds the run {stored.settings.run}, not {run}; check --storage")
