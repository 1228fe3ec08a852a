"""Heartbeats continue while the network thread is busy with a large fragment."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from decoupled_diloco.common.net.messages import Hello, LearnerHeartbeat
from decoupled_diloco.learner.protocol import core, public_model
from decoupled_diloco.learner.protocol import join as join_protocol
from link_trainer import Trainer, in_thread, settings, trainer, vectors
from scripted_syncer import ScriptedSyncer
from waiting import wait_for


@contextmanager
def held_up(module: object, name: str) -> Iterator[threading.Event]:
    """Make a function last until the end of the block. The event is set once it has been called."""
    function, called, released = getattr(module, name), threading.Event(), threading.Event()

    def slow(*arguments: Any) -> Any:
        called.set()
        released.wait()
        return function(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, name, slow)
        try:
            yield called
        finally:
            released.set()


def test_progress_is_reported_while_a_delta_is_encoded_and_an_update_is_hashed(
    syncer: ScriptedSyncer, me: Trainer
) -> None:
    syncer.call(0, slot=0)
    me.hears_call(0)
    with held_up(core, "encode_answer") as called:
        me.step()
        wait_for(called.is_set, "encoding has started")
        me.step()
        syncer.wait_for(LearnerHeartbeat, 3, local_steps=2, tokens=20)
    syncer.delta(slot=0, name="me")
    with held_up(public_model, "version_digest") as called:
        syncer.merge(1, vectors(9.0)[1])
        wait_for(called.is_set, "hashing has started")
        me.step()
        syncer.wait_for(LearnerHeartbeat, 3, local_steps=3, tokens=30)
    me.gets(1, 2)
    numbers = [heartbeat.sequence for heartbeat in syncer.all_of(LearnerHeartbeat)]
    assert numbers == list(range(1, len(numbers) + 1)), "the syncer would count gaps as lost messages"


def test_hellos_continue_while_version_zero_is_hashed(broker: str) -> None:
    with ScriptedSyncer(broker, settings()) as syncer:
        syncer.verdict = syncer.seed_first
        with held_up(join_protocol, "digest") as called:
            thread, errors = in_thread(lambda: trainer(broker).session.close("stopped"))
            wait_for(called.is_set, "hashing has started")
            syncer.wait_for(Hello, len(syncer.all_of(Hello)) + 5)
        thread.join()
        assert errors == [None]
