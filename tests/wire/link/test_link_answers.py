"""A learner answers requests: what is captured, encoded and sent, and when."""

from __future__ import annotations

from decoupled_diloco.common.net.messages import Delta, Keyframe, LearnerHeartbeat, Update
from decoupled_diloco.learner.protocol import core
from link_trainer import WIDTH, Trainer, held_up, one_fragment, summary
from manual_syncer import ManualSyncer
from waiting import wait_for


def test_an_answer_covers_what_was_done_since_the_adoption_and_follows_its_report(
    syncer: ManualSyncer, me: Trainer
) -> None:
    me.step()
    delta = me.answer(syncer)
    assert syncer.all_of(Delta)[0].chunks == 2
    assert (delta.base_version, delta.steps_from, delta.steps_to) == (0, 0, 2)
    assert (delta.tokens_from, delta.tokens_to) == (0, 20)
    assert (delta.outer_gradient[: WIDTH * 300] == -2).all()
    assert syncer.wait_for(LearnerHeartbeat, tokens=20), "the tokens that an answer covers are reported"


@one_fragment
def test_no_answer_is_given_to_a_request_right_after_an_adoption(
    syncer: ManualSyncer, me: Trainer, you: Trainer
) -> None:
    me.step()
    you.contribute(syncer, by=4)
    me.gets(0, 1)
    me.hears(syncer.request())
    me.step()
    assert (me.model.narrow == 9).all()
    me.step()
    assert summary(syncer.delta()) == (2, 3, 1)
    assert {(delta.base_version, delta.steps_to) for delta in syncer.all_of(Delta, name="me")} == {(1, 3)}


def test_a_new_attempt_is_answered_with_a_new_capture(syncer: ManualSyncer, me: Trainer) -> None:
    syncer.drops = lambda message: isinstance(message, Delta) and message.attempt == 1
    me.hears(syncer.request())
    me.step()
    syncer.wait_for(Delta)
    delta = me.answer(syncer)
    assert (delta.round_id, delta.attempt, summary(delta)) == (0, 2, (0, 2, 2))


@one_fragment
def test_a_contributor_adopts_what_its_work_went_into_before_it_answers_again(
    syncer: ManualSyncer, me: Trainer
) -> None:
    me.answer(syncer)
    syncer.drops = lambda message: isinstance(message, Update | Keyframe)
    syncer.merge()
    me.hears(syncer.request())
    me.step()
    me.step()
    syncer.drops = lambda _: False
    me.gets(0, 1)
    me.step()
    me.step()
    assert summary(syncer.delta()) == (4, 5, 1)
    assert {delta.base_version for delta in syncer.all_of(Delta, round_id=1)} == {1}


@one_fragment
def test_a_learner_that_did_not_contribute_may_answer_from_an_older_anchor(
    syncer: ManualSyncer, me: Trainer, you: Trainer
) -> None:
    syncer.drops = lambda message: isinstance(message, Update | Keyframe)
    you.answer(syncer)
    syncer.merge()
    delta = me.answer(syncer)
    assert (delta.round_id, delta.base_version) == (1, 0)


def test_what_is_sent_is_the_model_as_it_was_at_its_capture(syncer: ManualSyncer, me: Trainer) -> None:
    """The link encodes only after the model has trained on."""
    me.hears(syncer.request())
    with held_up(core, "encode_answer") as called:
        me.step()
        wait_for(called.is_set, "encoding has started")
        for _ in range(3):
            me.step()
    delta = syncer.delta()
    assert delta.steps_to == 1
    assert (delta.outer_gradient[: WIDTH * 300] == -1).all()
