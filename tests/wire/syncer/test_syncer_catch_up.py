"""The syncer serves missed updates from a bounded cache and from its log."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.net.messages import Fetch, Hello, Keyframe, Update, Welcome
from decoupled_diloco.syncer.protocol import retransmissions
from decoupled_diloco.syncer.storage.log import entry_key
from learner_thread import LearnerThread
from syncer_run import SyncerRun, syncer_run


def content(update: Update | Keyframe) -> tuple[object, ...]:
    assert isinstance(update, Update)
    return update.version, update.digest, update.t, update.contributors, bytes(update.payload)


def fetch(learner: LearnerThread, update: Update, term: int) -> Update | Keyframe:
    """Request `update` as if the learner had missed it, and return the answer."""
    before, (name, incarnation) = len(learner.heard), learner.wait_sent(Hello).who
    wanted: dict[str, Any] = {"what": "update", "fragment": update.fragment, "version": update.version, "chunks": (0,)}
    learner.forge(Fetch(run=update.run, name=name, incarnation=incarnation, term=term, **wanted))

    def answers() -> list[Update | Keyframe]:
        # Answers to the learner's own requests may still arrive too.
        addressed = [m for m in learner.heard[before:] if isinstance(m, Update | Keyframe) and m.is_addressed]
        return [m for m in addressed if (m.term, m.fragment, m.version) == (term, update.fragment, update.version)]

    answer: Update | Keyframe = learner.wait_until(answers, "gets an answer")[0]
    return answer


def test_a_lost_update_is_sent_again_with_the_same_bytes_and_contributors(run: SyncerRun) -> None:
    a = run.learner("a", merges=0)
    update = a.merge()
    assert content(fetch(a, update, update.term)) == content(update)


def test_updates_come_from_the_log_also_behind_a_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, limit in (("SUPERSEDED_BYTES", 0), ("CACHE_BYTES", 0), ("CACHE_UPDATES", 1)):
        monkeypatch.setattr(retransmissions, name, limit)
    with syncer_run(tmp_path, checkpoint_every=0, overlap=1) as run:  # so that the fragments merge in turn
        a = run.learner("a", merges=0)
        first, truncated, corrupt = (a.merge() for _ in range(3))
        assert content(fetch(a, first, first.term)) == content(first)

        run.stop()
        run.start()
        term = a.wait_heard(Welcome, lambda welcome: welcome.term > first.term).term  # the syncer hears it
        assert content(fetch(a, first, term)) == content(first)

        # The cache has room for `first` only, so a keyframe must replace an update whose log entry is lost.
        storage = run.syncer.checkpoints.log.storage
        keys = {(each.fragment, each.version): entry_key(each.entry) for each in run.store.retransmissions.log_index}
        storage.delete(keys[truncated.fragment, truncated.version])
        storage.put(keys[corrupt.fragment, corrupt.version], b"torn")
        for lost in (truncated, corrupt):
            assert isinstance(fetch(a, lost, term), Keyframe)
