"""The virtual network: how long messages take, and what becomes of those that are lost or whose sender dies."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from decoupled_diloco.common.config import RunSettings, TaskSettings
from decoupled_diloco.common.net.messages import Delta, DeltaRequest, Fetch, Keyframe, LearnerHeartbeat, Message, Update
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.common.tensors.digests import model_hash
from decoupled_diloco.learner.net.link import SessionLink
from decoupled_diloco.learner.protocol.core import LearnerCore
from decoupled_diloco.learner.state.mailbox import Joined
from decoupled_diloco.recipes.catalogue import make_task
from decoupled_diloco.syncer.protocol.core import SyncerCore
from diloco_lab.simulator.learner_lifetimes import VirtualMember, steady
from diloco_lab.simulator.learners import Trainee
from diloco_lab.simulator.network import NetworkPath
from diloco_lab.simulator.replay import replay
from diloco_lab.simulator.tape_reader import read_tape
from diloco_lab.simulator.virtual_run import VirtualRun, counting_run, training_run

SETTINGS = RunSettings(steps=40, sync_every=6, fragments=3)
FRAGMENT = 4096
"""Parameters."""


class Traffic:
    """The messages of learner l0 in both directions, with their times."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.sent: list[tuple[float, Message]] = []
        self.arrived: list[tuple[float, Message]] = []
        delays, to_syncer, to_learner = NetworkPath.delays, SyncerCore.receive, LearnerCore.receive

        def send(path: NetworkPath, message: Message, learner: str, now: float) -> Iterable[float]:
            if learner == "l0":
                self.sent.append((now, message))
            return delays(path, message, learner, now)

        def receive_at_syncer(core: SyncerCore, message: Message, now: float, real: float) -> None:
            if getattr(message, "name", "") == "l0":
                self.arrived.append((now, message))
            to_syncer(core, message, now, real)

        def receive_at_learner(core: LearnerCore, message: Message, plane: Any, now: float) -> None:
            if core.me.name == "l0":
                self.arrived.append((now, message))
            to_learner(core, message, plane, now)

        patch.setattr(NetworkPath, "delays", send)
        patch.setattr(SyncerCore, "receive", receive_at_syncer)
        patch.setattr(LearnerCore, "receive", receive_at_learner)

    def clear(self) -> None:
        self.sent.clear()
        self.arrived.clear()


@pytest.fixture
def traffic(monkeypatch: pytest.MonkeyPatch) -> Traffic:
    return Traffic(monkeypatch)


def times(messages: Iterable[tuple[float, Message]], *kinds: type[Message]) -> list[float]:
    return [at for at, message in messages if isinstance(message, kinds)]


def counted(*members: VirtualMember, latency_seconds: float, answer_seconds: float) -> VirtualRun:
    """A run of these learners, each on a line that a whole answer occupies for `answer_seconds`."""
    run = counting_run(SETTINGS, SETTINGS.fragments * FRAGMENT, 10)
    megabit = CODECS["int4"].most_bytes(FRAGMENT) * 8 / 1e6 / answer_seconds if answer_seconds else 0.0
    run.members, run.path = members, NetworkPath(latency_seconds=latency_seconds, megabit=megabit)
    run.run()
    return run


def learner(name: str = "l0", *, begins: float = 0.0, dies_at: float = math.inf) -> VirtualMember:
    return VirtualMember(name, [(steady(1.0, begins=begins), dies_at)])


# --- time ------------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("answer_seconds", [0.4, 2.5])
def test_payloads_take_their_length_on_the_line_one_after_the_other_and_then_the_latency(
    traffic: Traffic, answer_seconds: float
) -> None:
    run = counted(learner(), latency_seconds=0.3, answer_seconds=answer_seconds)
    for direction in ((Delta,), (Update, Keyframe)):
        free, expected = 0.0, []
        for at, message in traffic.sent:
            if isinstance(message, direction):
                free = max(free, at) + 8e-6 * run.size_of(message) / run.path.megabit
                expected.append(free + 0.3)
        found = times(traffic.arrived, *direction)
        assert len(found) >= 12
        assert found == pytest.approx(expected[: len(found)])


def test_control_messages_take_only_the_latency_while_payloads_wait(traffic: Traffic) -> None:
    counted(learner(), latency_seconds=0.3, answer_seconds=2.5)
    for kind in (LearnerHeartbeat, DeltaRequest):
        found = times(traffic.arrived, kind)
        assert len(found) >= 12
        assert found == pytest.approx([at + 0.3 for at in times(traffic.sent, kind)][: len(found)])


def test_what_is_still_on_the_line_is_not_requested_again(traffic: Traffic) -> None:
    """A fragment takes longer here than the time after which a learner otherwise sees a gap."""
    counted(learner(), latency_seconds=0.3, answer_seconds=2.5)
    requests = [(r.what, r.fragment, r.version) for _, r in traffic.sent if isinstance(r, Fetch)]
    assert {what for what, _, _ in requests} == {"keyframe"}, "for the join; the final model needs none"
    assert len(requests) == len(set(requests)) == SETTINGS.fragments


# --- loss ------------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("answer_seconds", "dies_after", "arrives"), [(0.0, 0.1, True), (0.2, 0.1, False), (0.2, 0.3, True)]
)
def test_an_answer_that_has_left_outlives_its_sender_and_one_that_has_not_does_not(
    traffic: Traffic, answer_seconds: float, dies_after: float, arrives: bool
) -> None:
    def answers(dies_at: float) -> tuple[list[float], list[float]]:
        traffic.clear()
        other = learner("l1", begins=0.5)
        counted(learner(dies_at=dies_at), other, latency_seconds=0.6, answer_seconds=answer_seconds)
        return times(traffic.sent, Delta), times(traffic.arrived, Delta)

    sent_at = next(at for at in answers(math.inf)[0] if at > 15)
    sent, arrived = answers(sent_at + dies_after)
    assert sent[-1] == sent_at
    assert (arrived[-1] == pytest.approx(sent_at + answer_seconds + 0.6)) is arrives


@dataclass(frozen=True, kw_only=True)
class Unreliable(NetworkPath):
    """Loses one message in ten, repeats one in ten, and lets later ones overtake."""

    rng: np.random.Generator = field(default_factory=lambda: np.random.default_rng(5))

    def delays(self, message: Message, learner: str, now: float) -> Iterable[float]:
        del message, learner, now
        copies = self.rng.choice([0, 1, 2], p=[0.1, 0.8, 0.1])
        return [float(delay) for delay in self.rng.uniform(0.0, 0.5, copies)]


def test_a_run_whose_messages_are_lost_repeated_and_reordered_gives_every_learner_the_same_model(
    tmp_path: Path,
) -> None:
    task = make_task(TaskSettings(layers=1, width=32, sequence_length=32, batch_sequences=2))
    run, links = training_run(SETTINGS, task, tape=tmp_path), []
    trainee_of = run.trainee_of

    def noted(link: SessionLink, joined: Joined) -> Trainee:
        links.append(link)
        return trainee_of(link, joined)

    run.trainee_of, run.members, run.path = noted, [learner(), learner("l1"), learner("l2")], Unreliable()
    outcome = run.run()
    finals = [link.mailbox.final or () for link in links]
    assert [model_hash([public.vector for public in final]) for final in finals] == 3 * [outcome.model_hash]
    assert replay(read_tape(tmp_path), None).model_hash == outcome.model_hash
