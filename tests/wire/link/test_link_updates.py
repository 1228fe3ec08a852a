"""A learner follows the public model: updates, gaps and resets."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from decoupled_diloco.common.net.messages import (
    DeltaRequest,
    Fetch,
    Keyframe,
    LearnerHeartbeat,
    SyncerHeartbeat,
    Update,
)
from link_trainer import Trainer, once, one_fragment, summary, trainer
from logged import logged
from manual_syncer import ManualSyncer
from session_mailbox import pending
from waiting import wait_for


def test_an_update_is_adopted_at_the_next_step_boundary_and_not_before(
    syncer: ManualSyncer, me: Trainer, you: Trainer
) -> None:
    you.contribute(syncer, by=3)
    me.gets(0, 1)
    assert (me.model.wide == 5).all()
    me.step()
    assert (me.model.wide == 8).all()
    assert me.session.adapter.versions == (1, 0)
    assert syncer.wait_for(LearnerHeartbeat, name="me", versions=(1, 0)), "the learner reports what it adopted"


def test_a_lost_chunk_of_an_update_is_repaired(syncer: ManualSyncer, me: Trainer) -> None:
    syncer.drops = once(lambda message: isinstance(message, Update) and message.chunk == 1)
    me.contribute(syncer)
    assert (me.model.wide == 6).all()
    assert {(fetch.what, fetch.chunks) for fetch in syncer.all_of(Fetch, version=1)} == {("update", (1,))}


@one_fragment
def test_a_gap_of_several_versions_is_healed_by_a_keyframe(broker: str, syncer: ManualSyncer, me: Trainer) -> None:
    syncer.drops = lambda m: isinstance(m, Update) or (isinstance(m, Keyframe) and m.name == "me")
    for _ in range(3):
        you = trainer(broker, name="you")  # it gets no updates either, so it joins again for each round
        you.answer(syncer)
        you.session.abort()
        syncer.merge()
    syncer.drops = lambda message: isinstance(message, Update)
    me.gets(0, 3)
    me.step()
    assert (me.model.narrow == 8).all()
    assert syncer.all_of(Fetch, name="me")[-1].what == "keyframe"


def test_an_update_with_another_digest_is_never_adopted(syncer: ManualSyncer, me: Trainer, tmp_path: Path) -> None:
    syncer.forges = lambda m: replace(m, digest="0" * 64) if isinstance(m, Update) else m
    with logged(tmp_path) as events:
        me.contribute(syncer)
        assert events("rejected")[0]["reason"] == "digest"
    assert (me.model.wide == 6).all()


def test_messages_under_a_lower_term_are_ignored(syncer: ManualSyncer, me: Trainer) -> None:
    syncer.restart()
    syncer.wait_for(LearnerHeartbeat, term=2)
    syncer.drops = lambda message: isinstance(message, SyncerHeartbeat)  # each one would replace the list of requests
    syncer.say(DeltaRequest(run="r", term=1, round_id=70, t=0, fragment=1, version=0, attempt=1))
    me.hears(syncer.request())
    assert [request.round_id for request in pending(me.session).requests] == [0]


def test_a_learner_whose_copy_differs_is_reset_and_answers_again(syncer: ManualSyncer, me: Trainer) -> None:
    me.step()
    is_forged = once(lambda message: isinstance(message, LearnerHeartbeat) and bool(message.digests))
    syncer.forges = lambda message: replace(message, digests=("0" * 16,) * 2) if is_forged(message) else message
    wait_for(lambda: pending(me.session).reset, "the whole model waits")
    me.step()
    assert (me.model.wide == 5).all()
    assert (me.model.narrow == 5).all()
    assert summary(me.answer(syncer)) == (2, 3, 1)


@pytest.mark.parametrize("changes", [{"fragments": 1, "adopt": "rebase", "outer_lr": 15.0}])
def test_a_rebase_keeps_a_contributors_steps_since_its_capture(syncer: ManualSyncer, me: Trainer) -> None:
    me.answer(syncer)
    me.step()
    me.step()
    assert syncer.merge()[0] == 20
    me.gets(0, 1)
    me.step()
    assert (me.model.narrow == 23).all()
    delta = me.answer(syncer)
    assert (delta.base_version, summary(delta)) == (1, (1, 5, 4))
