"""A syncer admits learners: seeding, names, refusals."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from decoupled_diloco.common.errors import Occupied, Refused, SettingError
from decoupled_diloco.common.net.frames import pack_layout
from decoupled_diloco.common.net.messages import Hello, Message, Seed, Welcome
from decoupled_diloco.common.tensors.fragments import Layout, TensorSpec
from decoupled_diloco.syncer.rounds import former_members, membership
from learner_thread import SHAPES, LearnerThread, dropping, tiny_model, unchanged
from safetensors.torch import save_file
from syncer_run import SyncerRun
from waiting import wait_for

WIDER = {**SHAPES, "first": (80, 5)}


def weights_after_joining(learner: LearnerThread) -> set[float]:
    learner.wait_joined()
    return {value for weights in learner.model.parameters() for value in weights.detach().flatten().tolist()}


def refusal_of(learner: LearnerThread) -> str:
    error = learner.wait_failed()
    assert isinstance(error, Refused)
    return str(error)


def test_the_first_learner_seeds_and_nobody_is_welcome_before_version_0_is_on_the_disk(run: SyncerRun) -> None:
    a = run.learner("a", model=tiny_model(0.5), alter=dropping(Seed), is_training=False)
    assert a.wait_heard(Welcome).verdict == "seed"
    b = run.learner("b", is_training=False)
    assert b.wait_heard(Welcome).verdict == "wait"
    a.alter = unchanged
    a.wait_heard(Welcome, lambda welcome: welcome.verdict == "welcome")
    assert (run.directory / "global" / "version-0").is_dir()
    assert weights_after_joining(b) == {0.5}


def test_a_seeder_whose_model_is_not_finite_is_refused_and_another_one_seeds(run: SyncerRun) -> None:
    refusal_of(run.learner("a", model=tiny_model(math.nan)))
    wait_for(lambda: run.rejected["nonfinite"], "the rejection is counted")
    assert weights_after_joining(run.learner("b", model=tiny_model(0.5), is_training=False)) == {0.5}


def test_a_learner_whose_model_is_not_that_of_the_given_file_is_refused_and_the_right_one_welcomed(
    run: SyncerRun, tmp_path: Path
) -> None:
    given = tmp_path / "given.safetensors"
    save_file({name: torch.full(shape, 0.25) for name, shape in SHAPES.items()}, given)
    run.stop()
    run.start(init=given)
    assert given.name in refusal_of(run.learner("a", model=tiny_model(shapes=WIDER)))
    assert weights_after_joining(run.learner("b", is_training=False)) == {0.25}


def test_an_invalid_init_file_is_reported_before_any_learner_joins(run: SyncerRun, tmp_path: Path) -> None:
    (tmp_path / "none.safetensors").write_text("no tensors")
    run.stop()
    run.start(init=tmp_path / "none.safetensors")
    wait_for(lambda: run.failure, "it ends at once")
    with pytest.raises(SettingError, match=r"none\.safetensors"):
        raise run.failure.pop()


def test_a_different_or_unreadable_model_is_refused(run: SyncerRun) -> None:
    run.learner("a", merges=0).wait_joined()
    assert "[80, 5]" in refusal_of(run.learner("wider", model=tiny_model(shapes=WIDER)))

    layout = Layout((TensorSpec(name="a\x1b[31m\n", shape=(1,), dtype="float32"),))

    def with_control_characters(message: Message) -> Message:
        assert isinstance(message, Hello)
        return replace(message, fingerprint=layout.fingerprint, payload=pack_layout(layout))

    assert refusal_of(run.learner("hostile", alter=with_control_characters)).isprintable()
    wait_for(lambda: run.rejected["layout"], "the rejection is counted")


def test_two_live_learners_cannot_have_one_name_and_the_first_is_not_disturbed(run: SyncerRun) -> None:
    first = run.learner("a", merges=0)
    first.wait_joined()
    second = run.learner("a")
    assert isinstance(second.wait_failed(), Occupied)
    assert first.merge().version == 1


def test_a_silent_learner_s_name_goes_to_its_successor_and_it_is_refused_when_it_returns(run: SyncerRun) -> None:
    first = run.learner("a", merges=0)
    first.wait_joined()
    first.alter = dropping(Message)
    second = run.learner("a", merges=0)
    incarnation = second.wait_joined().adapter.incarnation
    first.alter = unchanged
    assert isinstance(first.wait_failed(), Occupied)
    assert [contributor[:2] for contributor in second.merge().contributors] == [("a", incarnation)]


def test_a_learner_that_was_silent_so_long_that_it_was_forgotten_joins_again(
    run: SyncerRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(former_members, "KEPT", 0)
    monkeypatch.setattr(former_members, "COMEBACK_SECONDS", -1)
    a = run.learner("a", merges=0)
    a.wait_joined()
    a.alter = dropping(Message)
    with monkeypatch.context() as patch:
        patch.setattr(membership, "SILENCE_SECONDS", 0.1)
        wait_for(lambda: not run.rounds.members.by_name, "it is forgotten")
    a.alter = unchanged
    assert a.merge().version == 1
