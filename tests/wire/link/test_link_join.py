"""A learner joins: the model it gets, and the reasons for which it is refused."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from decoupled_diloco.common.errors import PeerLost, Refused, SettingError
from decoupled_diloco.common.net.messages import Fetch, Goodbye, Hello, Keyframe, LearnerHeartbeat, Message, Seed
from decoupled_diloco.learner.net import connect as joining
from decoupled_diloco.learner.net.connect import await_joined
from decoupled_diloco.learner.net.link import Link
from decoupled_diloco.learner.session import join
from decoupled_diloco.learner.state.mailbox import Joined
from link_trainer import Model, Trainer, in_thread, settings, trainer, vectors
from scripted_syncer import ScriptedSyncer
from waiting import wait_for


def test_a_joiner_holds_the_global_model_and_the_static_values_before_its_first_step(
    syncer: ScriptedSyncer, me: Trainer
) -> None:
    assert (me.model.wide == 5).all()
    assert (me.model.narrow == 5).all()
    assert (me.model.fixed == 0).all()
    assert me.session.versions == (1, 1)
    assert syncer.all_of(Hello)[0].bulk_proven
    assert syncer.wait_for(LearnerHeartbeat)[0].local_steps == 0


def test_the_first_learner_seeds_the_run_with_its_own_model(broker: str) -> None:
    with ScriptedSyncer(broker, settings(run="seeded")) as syncer:
        syncer.verdict = syncer.seed_first
        joined = trainer(broker, run="seeded")
        joined.session.close("stopped")
        assert torch.equal(syncer.public[0], vectors(-1.0)[0])
        assert syncer.static == torch.full((3,), -1.0).numpy().tobytes()
        assert (joined.model.wide == -1).all()


def test_only_what_is_missing_of_version_0_is_sent_again(broker: str) -> None:
    with ScriptedSyncer(broker, settings(run="reseeded")) as syncer:
        syncer.verdict = syncer.seed_first
        lost: list[int] = []
        take = syncer._take

        def lose_one(message: Message) -> None:
            if isinstance(message, Seed) and message.fragment == 0 and message.chunk == 1 and not lost:
                lost.append(message.chunk)
            else:
                take(message)

        syncer._take = lose_one  # type: ignore[method-assign]
        trainer(broker, run="reseeded").session.close("stopped")
        assert lost == [1]
        assert {m.fragment for m in syncer.all_of(Seed)} == {0, 1, 2}
        parts = [(message.fragment, message.chunk) for message in syncer.all_of(Seed)]
        assert len(parts) == len(set(parts))


def test_a_learner_that_is_not_welcomed_yet_does_not_hear_what_another_joiner_fetches(
    broker: str, syncer: ScriptedSyncer
) -> None:
    first: list[Trainer] = []

    def wait_for_the_first(hello: Hello) -> dict[str, Any]:
        waits = hello.name == "later" and not first
        return {"verdict": "wait", "reason": "not yet"} if waits else {"verdict": "welcome"}

    syncer.verdict = wait_for_the_first
    thread, joined = in_thread(lambda: trainer(broker, name="later"))
    syncer.wait_for(Hello, name="later")
    first.append(trainer(broker, name="first"))
    wait_for(lambda: not thread.is_alive(), "the second joins")
    for each in (first[0], joined[0]):
        each.session.close("stopped")
    syncer.wait_for(Goodbye, name="later")
    model_bytes = sum(4 * vector.numel() for vector in syncer.public)
    assert model_bytes < syncer.all_of(LearnerHeartbeat, name="later")[-1].bytes_down < 1.5 * model_bytes


def test_a_learner_that_must_wait_asks_again_until_it_is_welcome(broker: str, syncer: ScriptedSyncer) -> None:
    def wait_twice(hello: Hello) -> dict[str, Any]:
        waits = len(syncer.all_of(Hello)) <= 2
        return {"verdict": "wait", "reason": "the name is held"} if waits else {"verdict": "welcome"}

    syncer.verdict = wait_twice
    joined = trainer(broker)
    joined.session.close("stopped")
    syncer.wait_for(Goodbye)
    hellos, kinds = syncer.all_of(Hello), [type(message) for message in syncer.heard]
    # Hellos repeat on a timer until the welcome arrives, so only their order is certain.
    assert kinds[: kinds.index(Fetch)].count(Hello) == len(hellos) >= 3
    assert len({hello.incarnation for hello in hellos}) == 1


def test_missing_arguments_come_from_the_environment(
    broker: str, syncer: ScriptedSyncer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DILOCO_BROKER", "")
    with pytest.raises(SettingError, match=r"diloco up -- COMMAND.*DILOCO_BROKER"):
        join(Model(), None)
    monkeypatch.setenv("DILOCO_BROKER", broker)
    monkeypatch.setenv("DILOCO_NAME", "from-outside")
    session = join(None, Model(), None)
    session.close("stopped")
    assert (session.name, session.run) == ("from-outside", "r")
    monkeypatch.setenv("DILOCO_RUN", "other")
    with pytest.raises(PeerLost, match=r"^mine waited .* at tcp://127.0.0.1:1 \(run other\)"):
        join(Model(), None, address="tcp://127.0.0.1:1", name="mine", join_timeout_seconds=0.1)
    monkeypatch.setenv("DILOCO_KEY", "/missing.key")
    with pytest.raises(SettingError, match=r"/missing\.key cannot be read"):
        join(Model(), optimizer=None)


def test_a_refusal_is_raised_with_the_syncers_reason(broker: str, syncer: ScriptedSyncer) -> None:
    syncer.verdict = lambda _: {"verdict": "refused", "reason": "you lack wide [9]"}
    with pytest.raises(Refused, match=r"run r rejects me: you lack wide \[9\]"):
        trainer(broker)


def test_a_plan_that_both_sides_cut_differently_is_refused(broker: str, syncer: ScriptedSyncer) -> None:
    syncer.verdict = lambda _: {"verdict": "welcome", "plan_digest": "0" * 64}
    with pytest.raises(Refused, match="splits the model into 2 fragments differently"):
        trainer(broker)


def test_a_join_that_nobody_answers_says_what_it_waited_for(broker: str) -> None:
    with pytest.raises(PeerLost, match=r"me waited 0\.3 s for a heartbeat from the syncer at tcp"):
        trainer(broker, run="nobody", join_timeout_seconds=0.3)


def test_a_join_without_a_broker_says_what_it_waited_for() -> None:
    with pytest.raises(PeerLost, match="a connection to the broker"):
        trainer("tcp://127.0.0.1:1", join_timeout_seconds=0.3)


def test_chunks_that_are_lost_during_a_join_are_fetched_again(broker: str, syncer: ScriptedSyncer) -> None:
    lost: list[Keyframe] = []

    def lose_first(message: Message) -> bool:
        if isinstance(message, Keyframe) and message.fragment == 0 and message.chunk == 1 and not lost:
            lost.append(message)
            return True
        return False

    syncer.drops = lose_first
    joined = trainer(broker)
    joined.session.close("stopped")
    assert (joined.model.wide == 5).all()
    assert lost
    again = [fetch.chunks for fetch in syncer.all_of(Fetch, fragment=0)]
    assert again[-2:] == [(1,), (1,)]


def test_a_merge_during_the_download_is_not_lost(broker: str, syncer: ScriptedSyncer) -> None:
    held: list[Message] = []

    def hold_back(message: Message) -> bool:
        if isinstance(message, Keyframe) and message.fragment == 0 and message.chunk == 1 and not held:
            held.append(message)
            return True
        return False

    def merge_in_between() -> None:
        wait_for(lambda: held, "the keyframe is half sent")
        syncer.merge(0, vectors(7.0)[0])
        syncer.say(held[0])

    syncer.drops = hold_back
    thread, _ = in_thread(merge_in_between)
    joined = trainer(broker)
    thread.join(30)
    wait_for(lambda: joined.step(by=0.0) and joined.session.versions[0] == 2, "the merge is adopted")
    joined.session.close("stopped")
    assert (joined.model.wide == 7).all()


def test_a_merge_between_the_download_and_the_first_step_is_not_lost(
    broker: str, syncer: ScriptedSyncer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def joined_late(link: Link) -> Joined:
        joined = await_joined(link)
        syncer.merge(1, vectors(6.0)[1])
        wait_for(
            lambda: any(a.fragment == 1 for a in link.mailbox.peek().arrivals),
            "version 2 of fragment 1 is here already",
        )
        return joined

    monkeypatch.setattr(joining, "await_joined", joined_late)
    me = trainer(broker)
    assert me.session.versions == (1, 2)
    assert torch.equal(me.model.narrow, torch.full((40,), 6.0))
    assert syncer.wait_for(LearnerHeartbeat, versions=(1, 2))
    me.session.close("stopped")


def test_a_learner_of_a_finished_run_holds_the_final_model_and_takes_no_step(
    broker: str, syncer: ScriptedSyncer
) -> None:
    syncer.finish()
    joined = trainer(broker)
    assert joined.session.finished
    assert (joined.model.wide == 5).all()
    assert joined.session.progress.fraction == 1.0
    assert not joined.step(), "its loop takes one before it asks"
    assert (joined.model.wide == 5).all()
    assert joined.session.local_steps == 0
    joined.session.close()
    assert syncer.wait_for(Goodbye)[0].reason == "finished"
