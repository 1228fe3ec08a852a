"""Reads a run's last published model, or an earlier one, from its storage, without disturbing its syncer."""

from __future__ import annotations

from contextlib import suppress

from ...common.config import RunSettings
from ...common.errors import LogDamaged, Malformed, SettingError
from ...common.run.folder import CHECKPOINT
from ..protocol.fragment_store import FragmentStore
from ..protocol.write_ahead import WriteAhead, decode_entry
from .backend import Storage
from .catalog import KeptModel, kept_models, list_steps
from .checkpoint import Checkpoints, Restored
from .lease import KEY as LEASE
from .lease import LeaseRecord

ATTEMPTS = 3


def read_published(storage: Storage, settings: RunSettings, attempts: int = ATTEMPTS) -> Restored | None:
    """Return the newest checkpoint with the log applied, or None if the run has no model yet.

    Raises:
        SettingError: The last published model cannot be restored, for example because the log is damaged.
        OSError: The storage failed.
    """
    checkpoints = Checkpoints(storage)
    listed = storage.list(CHECKPOINT)
    restored = checkpoints.restore(settings)
    if restored is None:
        return None
    with suppress(FileNotFoundError):  # only the lease shows that the end of the log is missing
        if (lease := LeaseRecord.parse(storage.get(LEASE))) and checkpoints.log.last() < lease.position:
            raise checkpoints.log.damaged(lease.position, "is missing")
    entries = checkpoints.log.read(restored.bookkeeping.log_position if restored.bookkeeping else 0)
    records = ((entry.number, entry.records) for entry in entries)
    try:
        WriteAhead().replay(FragmentStore(restored.state, term=1), restored.bookkeeping, records)
        return Restored(state=restored.state, warnings=restored.warnings)
    except LogDamaged:
        if attempts == 1 or listed == storage.list(CHECKPOINT):
            raise
    del restored  # the syncer has truncated the log meanwhile
    return read_published(storage, settings, attempts - 1)


def read_kept(storage: Storage, settings: RunSettings, kept: KeptModel) -> Restored:
    """Restore the earlier model `kept`, by reading its checkpoint and replaying its log entries.

    Raises:
        SettingError: Its files are damaged. The message lists the other steps.
        OSError: The storage failed.
    """
    checkpoints = Checkpoints(storage)
    try:
        restored = checkpoints.restore_from(kept.checkpoint, settings)
        if restored.bookkeeping is not None:
            restored.state.restore_digests(restored.bookkeeping.digests)
        store = FragmentStore(restored.state, term=1)
        for number in kept.log_entries:
            records = checkpoints.log.entry(number).records
            for update, payload in decode_entry(records)[1] if records else ():  # a takeover entry has none
                if update.version <= kept.versions[update.fragment]:
                    store.replay(update, payload, number)
        if tuple(restored.state.versions) != kept.versions:
            raise Malformed("damaged", "updates are missing")
    except (Malformed, LogDamaged, FileNotFoundError) as error:
        others = [each for each in kept_models(storage) if each.versions != kept.versions]
        problem = str(error).partition(";")[0]
        raise SettingError(
            f"the checkpoint of step {kept.step} is damaged or was just deleted ({problem}); apart from it, "
            f"{list_steps(others)}"
        ) from error
    return restored
