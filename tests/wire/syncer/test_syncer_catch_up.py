"""The syncer serves missed updates from a bounded cache and from its log."""

from __future__ import annotations

from pathlib import Path

import pytest
from decoupled_diloco.common.net.messages import Keyframe, SyncerHeartbeat, Update
from decoupled_diloco.syncer.protocol import retransmissions
from decoupled_diloco.syncer.storage.log import entry_key
from syncer_run import syncer_run


def content(update: Update) -> tuple[object, ...]:
    return update.version, update.digest, update.t, update.contributors, bytes(update.payload)


def test_updates_come_from_the_log_also_behind_a_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, limit in (("SUPERSEDED_BYTES", 0), ("CACHE_BYTES", 0), ("CACHE_UPDATES", 1)):
        monkeypatch.setattr(retransmissions, name, limit)
    with syncer_run(tmp_path, checkpoint_every=0) as run:
        a = run.learner("a")
        a.join()
        updates = [a.answer(a.call())]
        for _ in range(2):
            updates.append(a.answer(a.call(after=updates[-1].slot)))
        first, truncated, corrupt = updates
        assert content(a.fetch("update", first.fragment, first.version, kind=Update)) == content(first)

        run.stop()
        assert len(run.store.retransmissions._cache) == 1
        run.start()
        epoch = a.wait(SyncerHeartbeat, lambda heartbeat: heartbeat.epoch > first.epoch).epoch
        again = a.fetch("update", first.fragment, first.version, kind=Update)
        assert (again.epoch, content(again)) == (epoch, content(first))

        storage = run.syncer.checkpoints.log.storage
        keys = {(p, version): entry_key(entry) for p, version, entry in run.store.retransmissions.log_index}
        storage.delete(keys[truncated.fragment, truncated.version])
        storage.put(keys[corrupt.fragment, corrupt.version], b"torn")
        for lost in (truncated, corrupt):
            assert a.fetch("update", lost.fragment, lost.version, kind=Keyframe).version >= lost.version
