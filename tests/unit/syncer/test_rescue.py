"""The rescue's vote and download against real donors, in virtual time."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from decoupled_diloco.common.config import AUTO, RunSettings
from decoupled_diloco.common.errors import PeerLost, SettingError, Superseded
from decoupled_diloco.common.net.frames import decode, encode, split
from decoupled_diloco.common.net.messages import Inventory, Message, Seed, Survey, SyncerHeartbeat
from decoupled_diloco.common.tensors.digests import digest
from decoupled_diloco.common.tensors.flat_vectors import bytes_of
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.common.tensors.fragments import Layout, Provenance, TensorSpec
from decoupled_diloco.learner.protocol.donor import Donor
from decoupled_diloco.learner.protocol.public_model import PublicModel
from decoupled_diloco.learner.state.identity import Identity
from decoupled_diloco.learner.state.mailbox import Joined
from decoupled_diloco.syncer.protocol.coordinator import Coordinator
from decoupled_diloco.syncer.rescue.core import RescueCore
from decoupled_diloco.syncer.rescue.rebuild import bookkeeping
from decoupled_diloco.syncer.rescue.vote import Decision
from decoupled_diloco.syncer.storage.backend import FolderStorage
from decoupled_diloco.syncer.storage.log import Log

SETTINGS = RunSettings(steps=100, sync_every=4, fragments=2, overlap=1)
LENGTH = 2**19 + 128  # three chunks
LAYOUT = Layout(tuple(TensorSpec(name=name, shape=(LENGTH,), dtype="float32", merge="mean") for name in "xy"))
PLAN = balanced_plan(LAYOUT, 2)
HEARTBEAT = SyncerHeartbeat(
    run="run",
    epoch=3,
    state="running",
    t=20,
    steps=100,
    step_seconds=1,
    versions=(5, 5),
    settings=SETTINGS.to_map(),
    syncer=1,
)
Fault = Callable[[Message], Message | None]


class Learner:
    """Each element of a fragment equals its version plus `error`. `fault` changes or drops what it sends."""

    def __init__(
        self,
        name: str,
        versions: Sequence[int] = (5, 5),
        *,
        error: float = 0,
        fault: Fault = lambda m: m,
        alpha: int = 8,
        **heartbeat: Any,
    ) -> None:
        layout = replace(LAYOUT, provenance=Provenance(adapter_config=f'{{"lora_alpha": {alpha}}}'))
        self.donor = Donor(Identity(run="run", name=name, incarnation=1, layout=layout))
        self.model, self.fault = PublicModel(PLAN, "int4", 3), fault
        for p, version in enumerate(versions):
            true = torch.full((LENGTH,), float(version))
            identity = digest(true) if version % 16 == 0 else f"{p}-{version}"
            self.model.take_content(p, version, memoryview(bytearray(bytes_of(true + error))), identity, 0.0)
        self.donor.note_join(Joined(PLAN, SETTINGS, None, 3, 0, (), b""))
        self.donor.note_heartbeat(replace(HEARTBEAT, **heartbeat), 0.0)

    def answer(self, survey: Survey, now: float) -> list[Message]:
        self.donor.answer(survey, self.model, 3, 1000, now)
        sent: list[Message] = [*self.donor.replies, *self.donor.chunks]
        self.donor.replies.clear()
        self.donor.chunks.clear()
        return [decode(encode(message)) for message in map(self.fault, sent) if message]


def rescue(*learners: Learner, exclude: str = "", stored: Sequence[int] = ()) -> tuple[list[float], str, Decision]:
    """Return the value of each rescued fragment, the warnings, and the decision."""
    core = RescueCore("run", exclude.split(), 60.0, 0.0, stored)
    for now in range(200):
        for survey in list(core.tick(now)):
            for message in (message for learner in learners for message in learner.answer(survey, now)):
                core.receive(message, now)
        if core.decision and core.is_complete:
            vectors = [torch.frombuffer(dict(core.verified)[p], dtype=torch.float32) for p in range(PLAN.P)]
            assert all(vector.min() == vector.max() for vector in vectors)
            return [float(v[0]) for v in vectors], "; ".join(core.warnings + core.decision.warnings()), core.decision
    raise AssertionError("the rescue hangs")


def dies(message: Message) -> Message | None:
    return None if isinstance(message, Seed) and message.chunk else message


def forges(message: Message) -> Message:
    return replace(message, **split(bytes(message.size), [message.chunk])[0]) if isinstance(message, Seed) else message


def claims(**fields: Any) -> Fault:
    return lambda message: replace(message, **fields) if isinstance(message, Inventory) else message


@pytest.mark.parametrize(
    ("odd", "warning"),
    [
        ({}, ""),
        ({"versions": (4, 5)}, ""),
        ({"versions": (1, 1)}, ""),
        ({"versions": (5,)}, ""),
        ({"fault": claims(epoch=2**53, t=99, ended_early="a says so")}, ""),
        ({"versions": (6, 5)}, "the last update of fragments [0] was dropped, because only a has it"),
        ({"error": 0.5}, "a was ignored: it disagrees with the majority on fragment 0"),
        ({"versions": (6, 6), "error": 0.5}, "[0, 1] was dropped"),
        ({"settings": replace(SETTINGS, outer_lr=0.1).to_map()}, "on the run's settings"),
        ({"alpha": 16}, "on the base model"),
        ({"settings": {"steps": "many"}}, "a was ignored"),
        ({"fault": claims(merged=((2000, 2000), (0, 0)))}, "more tokens merged than trained on"),
        ({"fault": dies}, "from a failed: it stopped sending"),
        ({"fault": forges}, "from a failed: the content does not match its digest"),
    ],
)
def test_one_odd_learner_among_three_does_not_change_the_result(odd: dict[str, Any], warning: str) -> None:
    values, warnings, decision = rescue(Learner("a", **odd), Learner("b"), Learner("c"))
    assert (values, decision.epoch, decision.t, decision.witnesses[0].setup.settings) == ([5, 5], 3, 20, SETTINGS)
    assert decision.witnesses[0].plan.layout.provenance.adapter == {"lora_alpha": 8}
    assert bookkeeping(decision, {}, 4)["phase"] == "running"
    assert warning in warnings if warning else not warnings


def test_of_two_learners_one_version_apart_the_newer_copy_is_taken_unless_its_donor_dies() -> None:
    values, warnings, decision = rescue(Learner("a"), Learner("b", (6, 5), t=22))
    assert (values, decision.t) == ([6, 5], 22)
    assert warnings == "fragments [0] come from b, and no other learner could confirm them"
    assert rescue(Learner("a"), Learner("b", (6, 5), fault=dies))[0] == [5, 5]


@pytest.mark.parametrize(
    ("odd", "message"),
    [
        ({"error": 0.5}, "disagree on fragment 0: a against b"),
        ({"versions": (9, 5)}, "only a has version 9 of fragment 0"),
        ({"versions": (6, 6)}, "no version of any fragment in common"),
    ],
)
def test_without_a_majority_the_user_decides(odd: dict[str, Any], message: str) -> None:
    with pytest.raises(SettingError, match=f"{message}.*--exclude NAME"):
        rescue(Learner("a", **odd), Learner("b"))
    assert rescue(Learner("a", **odd), Learner("b"), exclude="a")[0] == [5, 5]


def test_a_published_content_digest_breaks_a_tie() -> None:
    assert rescue(Learner("a", (16, 15), error=0.5), Learner("b", (16, 15)))[0] == [16, 15]


def test_a_learner_whose_last_heartbeat_predates_the_seeding_offers_its_copy() -> None:
    learner = Learner("a", (0, 0))
    learner.donor = Donor(Identity(run="run", name="a", incarnation=1, layout=LAYOUT))
    learner.donor.note_heartbeat(replace(HEARTBEAT, versions=(), t=0), 0.0)
    learner.donor.note_join(Joined(PLAN, SETTINGS, None, 3, 0, (), b""))
    assert rescue(learner)[0] == [0.0, 0.0]


def test_lost_chunks_are_requested_again() -> None:
    losses = [True, False, True, True]
    lossy = Learner("a", fault=lambda m: None if isinstance(m, Seed) and losses and losses.pop(0) else m)
    assert rescue(lossy)[0] == [5, 5]


def test_a_rescue_fails_rather_than_fall_back_to_a_stale_learner() -> None:
    with pytest.raises(PeerLost, match=r"\(a, b\) failed to upload"):
        rescue(Learner("a", fault=dies), Learner("b", fault=dies), Learner("c", (1, 1)))
    with pytest.raises(PeerLost, match="no learner of run run offered"):
        rescue()


def test_a_rescue_is_refused_if_the_storage_is_current_or_a_syncer_is_alive() -> None:
    for learners in ([], [Learner("a")]):
        with pytest.raises(SettingError, match="is intact"):
            rescue(*learners, stored=(6, 5))
    assert rescue(Learner("a"), stored=(5, 4))[0] == [5, 5], "an old backup"
    with pytest.raises(SettingError, match=r"live syncer \(b receives"):
        rescue(Learner("a"), Learner("b", fault=claims(has_syncer=True)))
    core = RescueCore("run", (), 60.0, 0.0)
    core.receive(HEARTBEAT, 0.0)
    core.receive(HEARTBEAT, 0.5)
    with pytest.raises(SettingError, match="live syncer"):
        core.receive(replace(HEARTBEAT, sent_at=1.0), 1.0)


@pytest.mark.parametrize(
    ("heartbeat", "state"), [({}, "running"), ({"t": 100}, "draining"), ({"ended_early": "x"}, "draining")]
)
def test_the_length_the_pacer_and_the_end_of_a_counted_run_survive(heartbeat: dict[str, Any], state: str) -> None:
    decision = rescue(*(Learner(name, starters=2, pacer=("b", 1), **heartbeat) for name in "ab"))[2]
    rounds = Coordinator(SETTINGS, [LENGTH] * 2, 5, resumed=bookkeeping(decision, {}, 4)).rounds
    assert (rounds.state, rounds.t, rounds.starters, rounds.slot) == (state, heartbeat.get("t", 20), 2, 10)
    assert rounds.pacer is rounds.members.by_name["b"]


def test_the_choice_of_sync_every_auto_survives() -> None:
    settings = replace(SETTINGS, sync_every=AUTO)
    decision = rescue(*(Learner(name, settings=settings.to_map(), chosen_sync_every=70) for name in "ab"))[2]
    rounds = Coordinator(settings, [LENGTH] * 2, 5, resumed=bookkeeping(decision, {}, 4)).rounds
    assert rounds.sync_choice
    assert (rounds.t, rounds.schedule.H, rounds.schedule.step_of(rounds.slot)) == (20, 70, 55)


@pytest.mark.parametrize(("honest", "expected"), [("a", 0), ("ab", 70)])
def test_one_learner_can_neither_set_the_interval_nor_use_it_to_end_the_run(honest: str, expected: int) -> None:
    settings = replace(SETTINGS, sync_every=AUTO, steps=1000).to_map()
    liar = Learner("z", settings=settings, chosen_sync_every=10**6, t=1000)
    decision = rescue(liar, *(Learner(name, settings=settings, chosen_sync_every=70) for name in honest))[2]
    assert (decision.chosen_sync_every, decision.t) == (expected, 20)


def test_a_leader_that_slept_through_a_rescue_cannot_write_into_the_new_history(tmp_path: Path) -> None:
    storage = FolderStorage(tmp_path)
    old, new = Log(storage), Log(storage)
    old.take_over()
    for key in storage.list(""):
        storage.delete(key)
    assert new.start_over(above=old.epoch, after=0) == 2
    start = new.position
    with pytest.raises(Superseded):
        Log(storage).start_over(above=old.epoch, after=0)
    with suppress(Superseded, OSError):
        old.append([b"stale"])
    new.append([b"new"])
    assert [bytes(entry.records[0]) for entry in new.read(start)] == [b"new"]
    with pytest.raises(Superseded):
        old.check()
