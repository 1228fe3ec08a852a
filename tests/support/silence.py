"""Lets learners reach their orphan timeout quickly."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from decoupled_diloco.learner.protocol.syncer_contact import SyncerContact

ORPHAN_SECONDS = 30.0
"""An orphan timeout that no stall of a live syncer reaches. Inside `quick_silence`, it takes 0.3 s."""


@contextmanager
def quick_silence() -> Iterator[None]:
    """Make the syncer's silence count a hundredfold. Enter it once the syncer is gone."""
    silent_seconds = SyncerContact.silent_seconds
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SyncerContact, "silent_seconds", lambda contact, now: 100 * silent_seconds(contact, now))
        yield
