"""Reads a run's last published model from its storage, without disturbing its syncer."""

from __future__ import annotations

from ...common.config import RunSettings
from ...common.errors import LogDamaged
from ...common.run.folder import CHECKPOINT
from ..protocol.fragment_store import FragmentStore
from ..protocol.write_ahead import WriteAhead
from .backend import Storage
from .checkpoint import Checkpoints, Restored

ATTEMPTS = 3


def read_published(storage: Storage, settings: RunSettings, attempts: int = ATTEMPTS) -> Restored | None:
    """Return the newest checkpoint with the log applied, or None if the run has no model yet.

    If the log after a checkpoint is unreadable, the result is the last good model, with a warning.

    Raises:
        SettingError: No trained model can be restored.
        OSError: The storage failed.
    """
    checkpoints, listed = Checkpoints(storage), storage.list(CHECKPOINT)
    restored = checkpoints.restore(settings)
    if restored is None:
        return None
    entries = checkpoints.log.read(restored.bookkeeping["log_position"] if restored.bookkeeping else 0)
    records = ((entry.number, entry.records) for entry in entries)
    try:
        WriteAhead().replay(FragmentStore(restored.state, epoch=1), restored.bookkeeping, records)
        return Restored(state=restored.state, warnings=restored.warnings)
    except LogDamaged as error:
        if attempts == 1 or listed == storage.list(CHECKPOINT):
            if restored.bookkeeping is None:
                raise
            warning = f"this model lacks the latest updates, because {error}"
            return Restored(state=restored.state, warnings=(*restored.warnings, warning))
    del restored  # the syncer has truncated the log meanwhile
    return read_published(storage, settings, attempts - 1)
