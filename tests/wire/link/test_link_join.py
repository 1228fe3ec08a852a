"""A learner joins: the model it gets, and the reasons for which it is refused."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest
from decoupled_diloco.common.errors import PeerLost, Refused, SettingError
from decoupled_diloco.common.net.messages import Goodbye, Hello, LearnerHeartbeat, Seed, Welcome
from decoupled_diloco.learner.net import connect as joining
from decoupled_diloco.learner.net.connect import await_joined
from decoupled_diloco.learner.net.link import Link
from decoupled_diloco.learner.session import join
from decoupled_diloco.learner.state.mailbox import Joined
from deployment import join_deployed
from link_trainer import Model, Trainer, in_thread, once, trainer
from logged import logged
from manual_syncer import ManualSyncer, settings
from syncer_run import syncer_run
from torch import nn
from waiting import wait_for, with_growing_timeout


def test_a_joiner_holds_the_global_model_and_the_static_values_before_its_first_step(
    broker: str, syncer: ManualSyncer, you: Trainer
) -> None:
    you.contribute(syncer)
    with (me := trainer(broker)).session:
        assert (me.model.wide == 6).all()
        assert (me.model.narrow == 5).all()
        assert (me.model.fixed == 5).all()
        assert me.session.adapter.versions == (1, 0)
        assert syncer.wait_for(LearnerHeartbeat, name="me")[0].local_steps == 0


def test_the_first_learner_seeds_the_run_and_sends_only_a_lost_chunk_again(broker: str) -> None:
    with ManualSyncer(broker, settings()) as syncer:
        syncer.drops = once(lambda m: isinstance(m, Seed) and not m.is_marker and (m.fragment, m.chunk) == (0, 1))
        with (first := trainer(broker)).session, join(second := Model(), None, address=broker):
            assert all((parameter == -1).all() for parameter in (*first.model.parameters(), *second.parameters()))
        sent = Counter((seed.fragment, seed.chunk) for seed in syncer.all_of(Seed, is_marker=False))
        assert sent == {(0, 0): 1, (0, 1): 2, (1, 0): 1, (2, 0): 1}


def test_a_learner_that_keeps_its_model_waits_for_another_one(tmp_path: Path) -> None:
    private, public = nn.Linear(4, 4), nn.Linear(4, 4)
    expected = public.weight.tolist()
    with logged(tmp_path) as events, syncer_run(tmp_path, fragments=1, overlap=1) as run:
        waiting, done = in_thread(lambda: join(private, None, address=run.address, share_model=False).close())
        wait_for(lambda: any("--share-model" in str(event) for event in events("waiting")), "it says why it waits")
        with join(public, None, address=run.address):
            waiting.join()
    assert done == [None]
    assert private.weight.tolist() == expected


def test_a_learner_waits_for_the_seeder_but_gives_up_if_that_makes_no_progress(broker: str) -> None:
    with ManualSyncer(broker, settings()) as syncer:
        syncer.drops = lambda message: isinstance(message, Seed)
        seeding, seeder = in_thread(lambda: trainer(broker, name="seeder"))
        syncer.wait_for(Seed)
        waiting, patient = in_thread(lambda: trainer(broker, name="patient"))
        syncer.wait_for(Hello, 3, name="patient")
        with pytest.raises(PeerLost):
            trainer(broker, name="hasty", join_timeout_seconds=1)
        syncer.drops = lambda _: False
        seeding.join()
        waiting.join()
        for joined in (*seeder, *patient):
            joined.session.abort()
        assert len({hello.incarnation for hello in syncer.all_of(Hello, name="patient")}) == 1
        assert {seed.name for seed in syncer.all_of(Seed)} == {"seeder"}


def test_a_learner_that_is_not_welcomed_yet_does_not_hear_what_another_joiner_fetches(
    broker: str, syncer: ManualSyncer
) -> None:
    syncer.drops = lambda message: isinstance(message, Hello) and message.name == "later"
    thread, later = in_thread(lambda: trainer(broker, name="later"))
    syncer.wait_for(Hello, name="later")
    trainer(broker, name="first").session.abort()
    syncer.drops = lambda _: False
    thread.join()
    later[0].session.abort()
    syncer.wait_for(Goodbye, name="later")
    model_bytes = sum(4 * vector.numel() for vector in syncer.public)
    assert model_bytes < syncer.all_of(LearnerHeartbeat, name="later")[-1].bytes_down < 2 * model_bytes


def test_missing_arguments_come_from_the_environment(
    broker: str, syncer: ManualSyncer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DILOCO_BROKER", "")
    with pytest.raises(SettingError, match="DILOCO_BROKER"):
        join(Model(), None)
    monkeypatch.setenv("DILOCO_BROKER", broker)
    monkeypatch.setenv("DILOCO_NAME", "from-outside")
    session = join(Model(), None, address=None)
    session.abort()
    assert (session.name, session.run) == ("from-outside", "r")
    monkeypatch.setenv("DILOCO_RUN", "other")
    with pytest.raises(PeerLost, match=r"mine.*tcp://127.0.0.1:1.*other"):
        join_deployed(Model(), None, address="tcp://127.0.0.1:1", name="mine", join_timeout_seconds=0.1)
    monkeypatch.setenv("DILOCO_KEY", "/missing.key")
    with pytest.raises(SettingError, match=r"/missing\.key"):
        join(Model(), optimizer=None)


def test_a_refusal_is_raised_with_the_syncers_reason(broker: str, syncer: ManualSyncer) -> None:
    with pytest.raises(Refused, match="wide"):
        join(nn.Linear(2, 2), None, address=broker, run="r")


def test_a_plan_that_both_sides_cut_differently_is_refused(broker: str, syncer: ManualSyncer) -> None:
    syncer.forges = lambda message: replace(message, plan_digest="0" * 64) if isinstance(message, Welcome) else message
    with pytest.raises(Refused, match="2 fragments"):
        trainer(broker)


def test_a_join_that_nobody_answers_says_what_it_waited_for(broker: str) -> None:
    def check(seconds: float) -> None:
        with pytest.raises(PeerLost, match="syncer"):
            trainer(broker, run="nobody", join_timeout_seconds=seconds)

    with_growing_timeout(check)


def test_a_join_without_a_broker_says_what_it_waited_for() -> None:
    with pytest.raises(PeerLost, match="broker"):
        trainer("tcp://127.0.0.1:1", join_timeout_seconds=0.3)


def test_a_merge_between_the_download_and_the_first_step_is_not_lost(
    broker: str, syncer: ManualSyncer, you: Trainer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def joined_late(link: Link) -> Joined:
        joined = await_joined(link)
        you.contribute(syncer)
        wait_for(lambda: link.mailbox.peek().arrivals, "the update is here already")
        return joined

    monkeypatch.setattr(joining, "await_joined", joined_late)
    with (me := trainer(broker)).session:
        assert me.session.adapter.versions == (1, 0)
        assert (me.model.wide == 6).all()
        assert syncer.wait_for(LearnerHeartbeat, name="me", versions=(1, 0))


def test_a_learner_of_a_finished_run_holds_the_final_model_and_takes_no_step(broker: str, syncer: ManualSyncer) -> None:
    syncer.finish()
    joined = trainer(broker)
    assert joined.session.finished
    assert (joined.model.wide == 5).all()
    assert not joined.step(), "its loop takes one before it asks"
    assert (joined.model.wide == 5).all()
    assert joined.session.local_steps == 0
    joined.session.close()
    assert syncer.wait_for(Goodbye)[0].reason == "finished"
