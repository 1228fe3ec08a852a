"""A learner follows a new syncer, at the same broker or a different one, and keeps its work."""

from __future__ import annotations

from pathlib import Path

import pytest
from decoupled_diloco.common.net.auth_keys import new_key
from decoupled_diloco.common.net.messages import LAST_DELTA, Delta, Fetch, Goodbye, LearnerHeartbeat, Stop, Update
from decoupled_diloco.monitor.doctor.diagnose import diagnose, exit_code
from decoupled_diloco.monitor.stop_run import stop_run
from link_trainer import Trainer, in_thread, syncer_at, talk_of, trainer, vectors
from scripted_syncer import ScriptedSyncer, running_broker
from session_mailbox import mailbox_of
from waiting import wait_for

UNREACHABLE = "tcp://nowhere.invalid:5550,tcp://127.0.0.1:1"


def answer(syncer: ScriptedSyncer, me: Trainer, fragment: int, slot: int) -> tuple[int, int, float]:
    """Call a fragment and take a step. Returns the delta's interval of steps and its first value."""
    syncer.call(fragment, slot=slot)
    me.hears_call(slot)
    me.step()
    header, delta = syncer.delta(slot=slot, name="me")
    assert header.epoch == syncer.epoch
    return header.steps_from, header.steps_to, float(delta[0])


def test_the_next_delta_covers_the_outage_and_a_delta_that_was_in_flight(syncer: ScriptedSyncer, me: Trainer) -> None:
    assert answer(syncer, me, 1, slot=7) == (0, 1, -1)
    me.step()
    syncer.merge(0, vectors(8.0)[0])
    me.gets(0, 2)
    syncer.new_epoch(2)
    assert answer(syncer, me, 1, slot=6) == (0, 3, -3)
    assert (me.model.wide == 8).all(), "an update that was waiting for the step boundary is still adopted"
    assert not syncer.all_of(Fetch, epoch=2)


@pytest.mark.parametrize("lost", [{1}, {0, 1}])
def test_only_the_undelivered_chunks_of_the_last_update_are_fetched(broker: str, lost: set[int]) -> None:
    with syncer_at(broker, adopt="rebase") as syncer, (me := trainer(broker)).session:
        answer(syncer, me, 0, slot=0)
        syncer.drops = lambda m: isinstance(m, Update) and (m.epoch, m.fragment) == (1, 0) and m.chunk in lost
        with syncer._lock:
            syncer.beating = False
            syncer.merge(0, vectors(20.0)[0], [("me", me.session.incarnation, 1, 10)])
            syncer.merge(1, vectors(20.0)[1])
        me.gets(1, 2)
        me.step()
        syncer.new_epoch(2)
        syncer.beating = True
        me.gets(0, 2)
        me.step()
        assert answer(syncer, me, 0, slot=1) == (1, 4, -3)
        fetched = {(fetch.what, chunk) for fetch in syncer.all_of(Fetch, epoch=2) for chunk in fetch.chunks}
        assert fetched == {("update", chunk) for chunk in lost}


@pytest.mark.parametrize("version", [0, 1, 2])
def test_only_a_fragment_with_a_different_history_is_replaced(
    syncer: ScriptedSyncer, me: Trainer, version: int
) -> None:
    me.step()
    with syncer._lock:
        syncer.drops = lambda message: message.KIND in ("fragment", "keyframe")
        syncer.public[1], syncer.versions[1] = vectors(2.0)[1], min(1, version)
        if version == 2:
            syncer.merge(1, vectors(2.0)[1])
        syncer.new_epoch(2)
        syncer.call(1, slot=0)
    assert answer(syncer, me, 0, slot=1) == (0, 2, -2)
    syncer.drops = lambda _: False
    me.gets(1, version)
    me.step()
    assert answer(syncer, me, 1, slot=0) == (3, 4, -1), "nothing is sent from the wrong anchor"
    assert {fetch.fragment for fetch in syncer.all_of(Fetch, epoch=2)} == {1}


def test_a_learner_that_leaves_while_it_rejoins_hands_in_its_work(syncer: ScriptedSyncer, me: Trainer) -> None:
    me.step()
    syncer.verdict = lambda _: {"verdict": "welcome" if mailbox_of(me.session).leaving else "wait"}
    syncer.new_epoch(2)
    wait_for(lambda: talk_of(me.session).epoch == 2, "the learner hears the new syncer")
    me.session.close()
    assert {(d.epoch, d.fragment, d.steps_to) for d in syncer.all_of(Delta, attempt=LAST_DELTA)} == {
        (2, 0, 1),
        (2, 1, 1),
    }


@pytest.mark.parametrize("keyed", [False, True])
def test_a_learner_follows_the_highest_epoch_through_a_list_of_brokers(tmp_path: Path, keyed: bool) -> None:
    keys = key = file = None
    if keyed:
        keys, file = tmp_path / "keys", tmp_path / "me.key"
        key = new_key(keys, role="syncer", run="r", name="syncer")
        new_key(keys, role="learner", run="r", name="me").save(file)
    with running_broker(keys=keys) as first, running_broker(keys=keys) as second, syncer_at(first, key=key) as old:
        me = trainer(f"{UNREACHABLE},{second},{first}", run="", key=file)
        assert answer(old, me, 0, slot=0) == (0, 1, -1)
        with syncer_at(second, key=key, epoch=2) as new, me.session:
            assert new.wait_for(LearnerHeartbeat)[0].bytes_up > 2**20, "byte counts continue"
            old.merge(1, vectors(9.0)[1])
            old.call(1, slot=1)
            assert answer(new, me, 1, slot=2) == (0, 2, -2)
        assert not new.all_of(Fetch)
        assert not old.all_of(Delta, fragment=1)
        assert not old.all_of(Goodbye)


def test_a_learner_stays_with_its_leader_if_an_outdated_syncer_has_a_higher_epoch(broker: str) -> None:
    with running_broker() as second, syncer_at(broker) as leader:
        leader.put(vectors(5.0), 3, static=bytes(12))
        leader.heartbeat_more = {"syncer": 2}
        with (me := trainer(f"{broker},{second}")).session, syncer_at(second, epoch=2) as outdated:
            wait_for(lambda: talk_of(me.session)._ignored, "the learner hears the outdated syncer")
            assert answer(leader, me, 0, slot=0) == (0, 1, -1)
        assert not outdated.all_of(LearnerHeartbeat)


def test_stop_and_doctor_take_a_list_of_brokers(broker: str, syncer: ScriptedSyncer) -> None:
    brokers = f"{UNREACHABLE},{broker}"
    thread, result = in_thread(lambda: stop_run(brokers, "r"))
    syncer.wait_for(Stop)
    syncer.finish()
    thread.join()
    assert result[0].model_hash == syncer.model_hash
    checks = list(diagnose(brokers, quick=True, timeout_seconds=2))
    assert [check.status for check in checks] == ["warn", "warn", "ok"]
    assert checks[2].broker == broker
    unresolved, silent = checks = list(diagnose(UNREACHABLE, quick=True, timeout_seconds=0.3))
    assert exit_code(checks) == 3
    assert "cannot be resolved" in unresolved.message
    assert "no broker responds at tcp://127.0.0.1:1" in silent.message
