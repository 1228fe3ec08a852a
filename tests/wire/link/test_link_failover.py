"""A learner follows a new syncer, at the same broker or a different one, and keeps its work."""

from __future__ import annotations

from pathlib import Path

import pytest
from decoupled_diloco.common.net.auth_keys import new_key
from decoupled_diloco.common.net.messages import (
    Delta,
    Fetch,
    Goodbye,
    Hello,
    Keyframe,
    LearnerHeartbeat,
    Message,
    SyncerHeartbeat,
    Update,
)
from decoupled_diloco.monitor.doctor.diagnose import diagnose, exit_code
from decoupled_diloco.monitor.stop_run import stop_run
from link_trainer import Model, Trainer, one_fragment, summary, trainer
from logged import logged
from manual_syncer import ManualSyncer, settings
from session_mailbox import mailbox_of
from transport import running_broker
from waiting import wait_for, with_growing_timeout

UNREACHABLE = "tcp://nowhere.invalid:5550,tcp://127.0.0.1:1"


def with_another_narrow() -> Model:
    """Version 0 of a run that agrees with the usual one on fragment 0 only."""
    model = Model(5.0)
    model.narrow.data.fill_(2.0)
    return model


def test_the_next_delta_covers_the_outage_and_a_delta_that_was_in_flight(syncer: ManualSyncer, me: Trainer) -> None:
    assert summary(me.answer(syncer)) == (0, 1, 1)
    me.step()
    syncer.restart()
    assert summary(me.answer(syncer)) == (0, 3, 3)
    assert not syncer.all_of(Fetch, term=2)


def test_an_update_that_waits_for_the_step_boundary_is_still_adopted(syncer: ManualSyncer, me: Trainer) -> None:
    me.answer(syncer, by=3)
    syncer.merge()
    me.gets(0, 1)
    syncer.restart()
    assert summary(me.answer(syncer)) == (0, 2, 4)
    assert (me.model.wide == 8).all()
    assert not syncer.all_of(Fetch, term=2)


@pytest.mark.parametrize("changes", [{"fragments": 1, "adopt": "rebase"}])
@pytest.mark.parametrize("lost", [{1}, {0, 1}])
def test_only_the_undelivered_chunks_of_the_last_update_are_fetched(
    syncer: ManualSyncer, me: Trainer, lost: set[int]
) -> None:
    def is_lost(message: Message) -> bool:
        if isinstance(message, Update):
            return message.term == 1 and message.chunk in lost
        return isinstance(message, SyncerHeartbeat | Fetch) and message.term == 1

    def bytes_down() -> int:
        return syncer.all_of(LearnerHeartbeat)[-1].bytes_down

    me.answer(syncer)
    before = syncer.wait_for(LearnerHeartbeat, local_steps=1)[-1].bytes_down  # includes the download of the model
    syncer.drops = is_lost
    syncer.merge()
    if 0 not in lost:
        wait_for(lambda: bytes_down() > before + 2**20, "the first chunk has arrived")
    me.step()
    syncer.restart()
    me.gets(0, 1)
    me.step()
    assert summary(me.answer(syncer)) == (1, 4, 3)
    fetched = {(fetch.what, chunk) for fetch in syncer.all_of(Fetch, term=2) for chunk in fetch.chunks}
    assert fetched == {("update", chunk) for chunk in lost}


def test_only_a_fragment_with_a_different_history_is_replaced(syncer: ManualSyncer, me: Trainer) -> None:
    me.step()
    syncer.drops = lambda message: isinstance(message, Keyframe)
    syncer.restart(with_another_narrow())
    assert summary(me.answer(syncer)) == (0, 2, 2)
    syncer.merge()
    request = syncer.request()
    wait_for(
        lambda: (heartbeat := mailbox_of(me.session).heartbeat) and heartbeat.t == request.t, "the request has arrived"
    )
    me.step()
    syncer.drops = lambda _: False
    me.gets(1, 0)
    me.hears(request)
    me.step()
    assert (me.model.narrow == 2).all()
    me.step()
    assert summary(syncer.delta()) == (4, 5, 1), "nothing is sent from the wrong anchor"
    assert {fetch.fragment for fetch in syncer.all_of(Fetch, term=2, what="keyframe")} == {1}


def test_an_update_of_a_different_history_is_not_applied_to_the_own_copy(
    broker: str, syncer: ManualSyncer, me: Trainer
) -> None:
    syncer.drops = lambda message: isinstance(message, Hello) and message.name == "me"
    syncer.restart(with_another_narrow())
    with (you := trainer(broker, name="you")).session:
        you.contribute(syncer)
        you.contribute(syncer)
    syncer.drops = lambda _: False
    me.gets(0, 1)
    me.gets(1, 1)
    me.step()
    assert (me.model.wide == 6).all()
    assert (me.model.narrow == 4).all()


def test_a_learner_that_leaves_while_it_rejoins_hands_in_its_work(syncer: ManualSyncer, me: Trainer) -> None:
    me.step()
    syncer.wait_for(LearnerHeartbeat, local_steps=1)  # it has stopped greeting the first syncer
    hellos = len(syncer.all_of(Hello))
    syncer.drops = lambda message: isinstance(message, Hello) and not mailbox_of(me.session).leaving
    syncer.restart()
    syncer.wait_for(Hello, hellos + 1)
    me.session.close()
    syncer.wait_for(Goodbye)
    syncer.finish()
    assert [summary(delta) for delta in syncer.merged] == [(0, 1, 1)] * 2


@pytest.mark.parametrize("keyed", [False, True])
def test_a_learner_follows_the_highest_term_through_a_list_of_brokers(tmp_path: Path, keyed: bool) -> None:
    keys = syncer_key = my_key = None
    if keyed:
        keys, syncer_key, my_key = tmp_path / "keys", tmp_path / "syncer.key", tmp_path / "me.key"
        new_key(keys, role="syncer", run="r", name="syncer").save(syncer_key)
        new_key(keys, role="learner", run="r", name="me").save(my_key)
    with (
        running_broker(keys=keys) as first,
        running_broker(keys=keys) as second,
        ManualSyncer(first, settings(), Model(5.0), key=syncer_key) as old,
    ):
        me = trainer(f"{UNREACHABLE},{second},{first}", run="", key=my_key)
        assert summary(me.answer(old)) == (0, 1, 1)
        with ManualSyncer(second, settings(), Model(5.0), term=2, key=syncer_key) as new, me.session:
            assert new.wait_for(LearnerHeartbeat)[0].bytes_up > 2**20, "byte counts continue"
            old.merge()
            old.request()
            assert summary(me.answer(new)) == (0, 2, 2)
        assert not new.all_of(Fetch)
        assert not old.all_of(Delta, fragment=1)
        assert not old.all_of(Goodbye)


@one_fragment
def test_a_learner_stays_with_its_leader_if_an_outdated_syncer_has_a_higher_term(
    broker: str, syncer: ManualSyncer, tmp_path: Path
) -> None:
    with running_broker() as second, logged(tmp_path) as events, (me := trainer(f"{broker},{second}")).session:
        me.contribute(syncer)
        me.contribute(syncer)
        with ManualSyncer(second, syncer.settings, Model(5.0), term=2) as outdated:
            wait_for(lambda: events("syncer_outdated"), "the learner hears the outdated syncer")
            assert summary(me.answer(syncer)) == (4, 5, 1)
        assert not outdated.heard


def test_stop_and_doctor_take_a_list_of_brokers(broker: str, syncer: ManualSyncer) -> None:
    brokers = f"{UNREACHABLE},{broker}"
    assert stop_run(brokers, "r").model_hash == syncer.model_hash

    def check_doctor(seconds: float) -> None:
        checks = list(diagnose(brokers, quick=True, timeout_seconds=seconds))
        assert [check.status for check in checks] == ["warn", "warn", "ok"]
        assert checks[2].broker == broker
        unresolved, silent = checks = list(diagnose(UNREACHABLE, quick=True, timeout_seconds=seconds))
        assert exit_code(checks) == 3
        assert "nowhere.invalid" in unresolved.message
        assert "tcp://127.0.0.1:1" in silent.message

    with_growing_timeout(check_doctor)
