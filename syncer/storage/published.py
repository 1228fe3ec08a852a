"""Reads a run's last published model from its storage, without disturbing its syncer."""

from __future__ import annotations

from contextlib import suppress

from ...common.config import RunSettings
from ...common.errors import LogDamaged
from ...common.run.folder import CHECKPOINT
from ..protocol.fragment_store import FragmentStore
from ..protocol.write_ahead import WriteAhead
from .backend import Storage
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
    checkpoints, listed = Checkpoints(storage), storage.list(CHECKPOINT)
    restored = checkpoints.restore(settings)
    if restored is None:
        return None
    with suppress(FileNotFoundError):  # only the lease shows that the end of the log is missing
        if (lease := LeaseRecord.parse(storage.get(LEASE))) and checkpoints.log.last() < lease.position:
            raise checkpoints.log.damaged(lease.position, "is missing")
    entries = checkpoints.log.read(restored.bookkeeping["log_position"] if restored.bookkeeping else 0)
    records = ((entry.number, entry.records) for entry in entries)
    try:
        WriteAhead().replay(FragmentStore(restored.state, epoch=1), restored.bookkeeping, records)
        return Restored(state=restored.state, warnings=restored.warnings)
    except LogDamaged:
        if attempts == 1 or listed == storage.list(CHECKPOINT):
            raise
    del restored  # the syncer has truncated the log meanwhile
    return read_published(storage, settings, attempts - 1)
