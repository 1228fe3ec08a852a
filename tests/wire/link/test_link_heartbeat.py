"""Heartbeats continue while the network thread is busy with a large fragment."""

from __future__ import annotations

from decoupled_diloco.common.net.messages import Hello, LearnerHeartbeat
from decoupled_diloco.learner.protocol import core, public_model
from decoupled_diloco.learner.protocol import join as join_protocol
from link_trainer import Trainer, held_up, in_thread, trainer
from manual_syncer import ManualSyncer, settings
from waiting import wait_for


def test_progress_is_reported_while_a_delta_is_encoded_and_an_update_is_hashed(
    syncer: ManualSyncer, me: Trainer
) -> None:
    me.hears(syncer.request())
    with held_up(core, "encode_answer") as called:
        me.step()
        wait_for(called.is_set, "encoding has started")
        me.step()
        syncer.wait_for(LearnerHeartbeat, 3, local_steps=2, tokens=20)
    with held_up(public_model, "version_digest") as called:
        syncer.merge()
        wait_for(called.is_set, "hashing has started")
        me.step()
        syncer.wait_for(LearnerHeartbeat, 3, local_steps=3, tokens=30)
    me.gets(0, 1)
    numbers = [heartbeat.sequence for heartbeat in syncer.all_of(LearnerHeartbeat)]
    assert numbers == list(range(1, len(numbers) + 1)), "the syncer would count gaps as lost messages"


def test_hellos_continue_while_version_zero_is_hashed(broker: str) -> None:
    with ManualSyncer(broker, settings()) as syncer:
        with held_up(join_protocol, "digest") as called:
            thread, errors = in_thread(lambda: trainer(broker).session.abort())  # noqa: PLW0108 it joins there
            wait_for(called.is_set, "hashing has started")
            syncer.wait_for(Hello, len(syncer.all_of(Hello)) + 5)
        thread.join()
        assert errors == [None]
