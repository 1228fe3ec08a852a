"""What a syncer believes of what it hears before it speaks."""

from __future__ import annotations

from dataclasses import replace

from decoupled_diloco.common.net.messages import LearnerHeartbeat, SyncerHeartbeat
from decoupled_diloco.syncer.epoch_discovery import SENDERS, KnownEpochs

LEARNER_HEARTBEAT = LearnerHeartbeat(
    run="it",
    name="a",
    incarnation=1,
    epoch=3,
    local_steps=1,
    tokens=1,
    step_seconds=1.0,
    last_step_age_seconds=0.0,
    inner_seconds=1.0,
    session_seconds=0.0,
    since_first_step_seconds=1.0,
    versions=(7, 2),
)
SYNCER_HEARTBEAT = SyncerHeartbeat(
    run="it", epoch=5, state="running", t=1, steps=10, step_seconds=1.0, versions=(6, 9), syncer=1
)


def heard(*messages: object) -> KnownEpochs:
    survey = KnownEpochs()
    for message in messages:
        survey.take(message)
    return survey


def test_the_highest_epoch_of_all_senders_counts() -> None:
    survey = heard(LEARNER_HEARTBEAT, replace(LEARNER_HEARTBEAT, name="b", epoch=4, versions=(1, 8)), SYNCER_HEARTBEAT)
    assert survey.epoch(0) == 5
    assert survey.epoch(11) == 11


def test_one_heartbeat_may_be_the_last_of_a_dead_syncer_but_two_are_of_a_live_one() -> None:
    assert not heard(LEARNER_HEARTBEAT, SYNCER_HEARTBEAT).is_served
    assert heard(LEARNER_HEARTBEAT, SYNCER_HEARTBEAT, SYNCER_HEARTBEAT).is_served


def test_one_who_states_the_absurd_is_not_believed_and_does_not_hide_the_others() -> None:
    liar = replace(LEARNER_HEARTBEAT, name="liar", epoch=2**53, versions=(2**53, 2**53))
    survey = heard(LEARNER_HEARTBEAT, liar)
    assert survey.epoch(2) == 3
    assert not heard(liar).learners_ahead((7, 2))


def test_storage_is_outdated_only_if_most_learners_ahead() -> None:
    ahead = replace(LEARNER_HEARTBEAT, name="b", versions=(7, 3))
    assert heard(ahead, replace(LEARNER_HEARTBEAT, versions=())).learners_ahead((7, 2))
    assert not heard(ahead).learners_ahead((7, 3))
    assert heard(ahead).learners_ahead((7, 2), ahead.epoch)
    assert not heard(ahead).learners_ahead((7, 2), ahead.epoch + 1)
    assert not heard(LEARNER_HEARTBEAT, ahead).learners_ahead((7, 2))
    assert heard(LEARNER_HEARTBEAT, ahead, replace(ahead, name="c")).learners_ahead((7, 2))


def test_a_holder_of_version_0_alone_knows_of_no_merges() -> None:
    assert not heard(replace(LEARNER_HEARTBEAT, versions=(0, 0))).knows_merges
    assert heard(replace(LEARNER_HEARTBEAT, versions=(0, 1))).knows_merges
    assert not heard(SYNCER_HEARTBEAT).knows_merges, "a heartbeat of a dead syncer does not show that learners are here"


def test_a_crowd_of_names_takes_bounded_memory() -> None:
    survey = KnownEpochs()
    for n in range(SENDERS + 100):
        survey.take(replace(LEARNER_HEARTBEAT, name=f"n-{n}"))
    assert len(survey._reports) == SENDERS


def test_many_names_cannot_outvote_a_member_that_agrees_with_the_storage() -> None:
    names = ["x-1", "x-2", "x-3"]
    survey = heard(LEARNER_HEARTBEAT, *(replace(LEARNER_HEARTBEAT, name=name, versions=(9, 9)) for name in names))
    for stored in ((7, 2), (7, 3)):  # the last durable update may be unpublished
        assert not survey.learners_ahead(stored, members=["a", *names])
    assert survey.learners_ahead((7, 2), members=["silent"]) == names
    assert survey.learners_ahead((7, 1), members=["a"]) == ["a", *names]


def test_learners_of_a_different_run_with_the_same_name_are_recognized() -> None:
    heartbeat = replace(LEARNER_HEARTBEAT, digests=("a" * 16, "0" * 16), digest_versions=(7, 0))
    assert heard(heartbeat).strangers({("a", 2)}, {"b" * 16, "0" * 16}, 1.0) == ["a"]
    assert not heard(heartbeat).strangers((), {"a" * 16}, 1.0), "it joined after the last log entry"
    assert not heard(heartbeat).strangers((), (), 60.0), "it has exited"
    assert not heard(heartbeat, replace(heartbeat, name="b")).strangers({("b", 1)}, (), 1.0), "one member outweighs it"
