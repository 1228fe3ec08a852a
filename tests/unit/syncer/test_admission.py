"""What a Hello is answered before and after version 0 is there. Time is passed in; nothing is sent."""

from __future__ import annotations

import tracemalloc
import zlib
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgpack
import pytest
from decoupled_diloco.common.config import MAX_TENSORS, MESSAGE_BYTES, RunSettings, SyncerConfig
from decoupled_diloco.common.errors import Malformed
from decoupled_diloco.common.net import frames
from decoupled_diloco.common.net.frames import pack_layout, split, unpack_layout
from decoupled_diloco.common.net.messages import Hello, Seed
from decoupled_diloco.common.process import limits
from decoupled_diloco.common.tensors.digests import digest
from decoupled_diloco.common.tensors.fragments import Layout, Provenance, TensorSpec
from decoupled_diloco.syncer.protocol.admission import Admission, layout_of, most_members, plan_for
from decoupled_diloco.syncer.protocol.leader import Leader
from decoupled_diloco.syncer.protocol.seeding import STUCK_SECONDS, Seeding
from decoupled_diloco.syncer.protocol.start_gate import EXPECTED_SECONDS
from decoupled_diloco.syncer.rounds.membership import SILENCE_SECONDS, Membership
from decoupled_diloco.syncer.rounds.rounds import Rounds
from decoupled_diloco.syncer.storage.model_file import read_model

SETTINGS = RunSettings(run="run", fragments=1, overlap=1)


def layout(*shape: int) -> Layout:
    return Layout((TensorSpec(name="a", shape=shape, dtype="float32"),))


def hello(name: str, model: Layout, **more: Any) -> Hello:
    fields: dict[str, Any] = {"role": "learner", "bulk_connected": True, "payload": pack_layout(model)}
    return Hello(run="run", name=name, fingerprint=model.fingerprint, **(fields | {"incarnation": 1} | more))


def seed(name: str, payload: bytes, fragment: int = 0) -> Seed:
    return Seed(
        run="run", name=name, incarnation=1, term=1, fragment=fragment, digest=digest(payload), **split(payload)[0]
    )


def leader(**options: Any) -> Leader:
    return Leader(SyncerConfig(settings=SETTINGS, task=None, directory=Path("run/global"), **options), 1, 1, 0.0)


def seeding() -> Seeding:
    return Seeding(leader(), read_model)


def admission(model: Layout) -> tuple[Admission, Membership]:
    plan = plan_for(model, SETTINGS)
    rounds = Rounds(SETTINGS, [plan.parameters], 1)
    return Admission(leader(), plan, rounds), rounds.members


def test_a_model_that_this_machine_cannot_hold_is_refused_and_the_next_learner_is_chosen() -> None:
    joining = seeding()
    reply = joining.reply(hello("a", layout(2**40)), 0.0)
    assert reply.verdict == "refused"
    assert "memory" in reply.reason
    assert joining.reply(hello("b", layout(100)), 0.0).verdict == "seed"


@pytest.mark.parametrize(("fractions", "chosen"), [((0, 0, 0), "a"), ((0, 0.75, 0.5), "b"), ((0.2, 0, 0.5), "c")])
def test_the_most_advanced_checkpoint_becomes_version_zero(fractions: tuple[float, ...], chosen: str) -> None:
    joining = Seeding(leader(learners=3), read_model)
    hellos = [
        hello(name, layout(100), provenance=Provenance(start_fraction=each))
        for name, each in zip("abc", fractions, strict=True)
    ]
    assert {each.name for each in 2 * hellos if joining.reply(each, 0.0).verdict == "seed"} == {chosen}
    joining.add_chunk(seed(chosen, b"", 1), 0.0)
    joining.add_chunk(seed(chosen, bytes(4 * plan_for(layout(100), SETTINGS).fragments[0].length)), 0.0)
    assert joining.model is not None
    assert joining.model.plan.layout.provenance.start_fraction == max(fractions)


def test_neither_a_missing_nor_a_silent_learner_holds_up_version_zero() -> None:
    joining = Seeding(leader(learners=3), read_model)
    assert joining.reply(hello("a", layout(100), provenance=Provenance(start_fraction=0.5)), 0.0).verdict == "wait"
    assert joining.reply(hello("b", layout(100)), EXPECTED_SECONDS).verdict == "seed"


def test_a_finished_checkpoint_is_refused_unless_init_replaces_it() -> None:
    finished = hello("a", layout(100), provenance=Provenance(start_fraction=1.0))
    assert seeding().reply(finished, 0.0).verdict == "refused"
    assert Seeding(leader(init=Path("model.safetensors")), read_model).reply(finished, 0.0).verdict == "seed"


@pytest.mark.parametrize(("reached", "warns"), [(50, True), (100, False)])
def test_an_extended_run_is_not_behind_its_own_final_checkpoint(reached: int, *, warns: bool) -> None:
    before = Rounds(SETTINGS, [100], 1)
    before.set_length(100, 1, 0.0)
    before.clock.t = reached
    extended = Rounds(replace(SETTINGS, steps=200), [100], 2)
    extended.resume(before.to_record(), 0.0)
    syncer = leader()
    joining = Admission(syncer, plan_for(layout(100), SETTINGS), extended)
    joining.gate.is_open = True
    assert (
        joining.hello(hello("a", layout(100), provenance=Provenance(start_fraction=1.0)), 0.0, finished=False).verdict
        == "welcome"
    )
    assert ("checkpoint_ahead" in str(syncer.actions)) == warns


def test_a_fragment_above_the_memory_limit_of_the_container_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "cgroup").write_text("0::/\n")
    (tmp_path / "memory.max").write_text(f"{2**28}\n")
    monkeypatch.setattr(limits, "OWN_CGROUPS", tmp_path / "cgroup")
    monkeypatch.setattr(limits, "CGROUP_MOUNT", tmp_path)
    monkeypatch.setattr(limits, "OWN_MOUNTS", Path("/dev/null"))
    reply = seeding().reply(hello("a", layout(2**26)), 0.0)
    assert reply.verdict == "refused"
    assert all(each in reply.reason for each in ("536.9 MB", "268.4 MB", "--fragments"))


def test_no_more_learners_are_let_in_than_messages_can_name_and_those_who_are_in_stay() -> None:
    model = layout(100)
    joining, members = admission(model)
    most = most_members(1, 1)
    assert 500 < most < 1000
    for number in range(most):
        members.join(f"n{number}", 1, 0.0)
    reply = joining.reply(hello("late", model), 0.0)
    assert reply.verdict == "refused"
    assert str(most) in reply.reason
    assert joining.reply(hello("n0", model), 0.0).verdict == "welcome"
    members.leave(("n1", 1))
    assert joining.reply(hello("late", model), 0.0).verdict == "welcome"


def test_after_the_end_a_name_is_held_as_long_as_its_learner_is_heard() -> None:
    model = layout(100)
    joining, members = admission(model)
    members.join("a", 1, 0.0)

    def verdict(now: float, **more: Any) -> str:
        return joining.reply(hello("a", model, **more), now, finished=True).verdict

    assert verdict(1.0) == "finished"
    assert verdict(1.0, role="observer", incarnation=2) == "finished"
    assert verdict(1.0, incarnation=2) == "wait"
    assert verdict(SILENCE_SECONDS, incarnation=2) == "finished"


def test_one_learner_is_chosen_to_seed_until_it_falls_silent() -> None:
    joining, model = seeding(), layout(100)
    assert joining.reply(hello("a", model), 0.0).missing == (0, 1)
    assert joining.reply(hello("b", model), SILENCE_SECONDS - 0.1).verdict == "wait"
    joining.add_chunk(seed("a", bytes(512)), SILENCE_SECONDS - 0.1)
    assert joining.reply(hello("b", model), SILENCE_SECONDS).verdict == "wait", "a chunk is a sign of life"
    assert joining.reply(hello("b", model), 2 * SILENCE_SECONDS).missing == (0, 1)
    with pytest.raises(Malformed, match="stranger"):
        joining.add_chunk(seed("a", bytes(512)), 2 * SILENCE_SECONDS)
    joining.add_chunk(seed("b", bytes(512)), 2 * SILENCE_SECONDS)
    assert not joining.source
    joining.add_chunk(seed("b", b"", fragment=1), 2 * SILENCE_SECONDS)
    assert joining.model is not None
    assert (joining.source, joining.model.versions) == ("b", [0])


def test_a_marker_of_version_0_gets_its_gaps_and_is_no_progress() -> None:
    joining, model = seeding(), layout(100)
    marker = replace(seed("a", bytes(512)), chunk=1, payload=b"")
    for second in range(int(STUCK_SECONDS)):
        assert joining.reply(hello("a", model), second).verdict == "seed"
        assert joining.add_chunk(marker, second) == {0}
    assert joining.reply(hello("a", model), STUCK_SECONDS).verdict == "wait"


def test_a_learner_that_is_chosen_to_seed_and_only_says_hello_gives_way_to_another_for_good() -> None:
    joining, model = seeding(), layout(100)
    now = 0.0
    while now < STUCK_SECONDS:
        assert joining.reply(hello("a", model), now).verdict == "seed"
        now += 1.0
    reply = joining.reply(hello("a", model), now)
    assert reply.verdict == "wait"
    assert joining.reply(hello("b", model), now).verdict == "seed"
    assert joining.reply(hello("a", model), now + 2 * SILENCE_SECONDS).verdict == "wait"
    assert joining.reply(hello("b", model), now + 2 * SILENCE_SECONDS).verdict == "seed"


ROWS = b"".join(map(frames.pack, layout(100).tensors))
HOSTILE = {
    "empty": b"",
    "no msgpack": b"\xc1",
    "nested": b"\x91" * 200_000,
    "vast": b"\xdd\xff\xff\xff\xff",
    "nested and vast": (b"\xdd" + (10**6).to_bytes(4, "big")) * 200_000,
    "nested and large": (b"\xdc" + (1000).to_bytes(2, "big")) * 200_000,
    "nested maps": (b"\xdf" + (10**5).to_bytes(4, "big")) * 200_000,
    "many empty rows": b"\x90" * 2**20,
    "a row of many": b"\xdc"
    + (1024).to_bytes(2, "big")
    + (b"\xdc" + (1024).to_bytes(2, "big") + b"\x90" * 1024) * 1024,
    "a long name": b"\xdb" + (10**8).to_bytes(4, "big") + b"x" * 10**8,
    "a name twice": ROWS * 2,
    "half a row": ROWS[:-1],
}


@pytest.mark.parametrize("packed", [False, True], ids=["plain", "packed"])
@pytest.mark.parametrize("what", HOSTILE)
def test_a_hello_whose_layout_is_none_takes_no_memory_beyond_the_message(what: str, packed: bool) -> None:
    payload = zlib.compress(HOSTILE[what]) if packed else HOSTILE[what][: 2**20]
    tracemalloc.start()
    try:
        with pytest.raises(Malformed, match="layout"):
            layout_of(hello("a", layout(100), payload=payload))
        assert tracemalloc.get_traced_memory()[1] < 2 * len(payload) + 16 * 2**20
    finally:
        tracemalloc.stop()


def test_a_layout_has_room_for_as_many_tensors_as_are_promised() -> None:
    row, count = layout(100).tensors[0], MAX_TENSORS // 10
    many = Layout(tuple(replace(row, name=f"blocks.{i}.attention.query.weight") for i in range(count)))
    packed = pack_layout(many)
    assert len(packed) < MESSAGE_BYTES // 20
    assert unpack_layout(packed) == many


def test_a_layout_of_more_tensors_is_malformed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frames, "MAX_TENSORS", 5)
    with pytest.raises(Malformed, match=r"layout.*\b5\b"):
        unpack_layout(zlib.compress(ROWS * 6))


def test_a_small_message_that_inflates_to_a_vast_layout_is_malformed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frames, "LAYOUT_BYTES", 2 * frames.LAYOUT_STEP_BYTES)
    rows = [{"name": f"{number}." + "n" * 500, "shape": [1], "dtype": "float32"} for number in range(100)]
    payload = zlib.compress(b"".join(msgpack.packb(row) for row in rows))
    assert len(payload) < 1500
    with pytest.raises(Malformed, match=r"layout.*32768"):
        unpack_layout(payload)


def test_what_follows_a_layout_is_malformed() -> None:
    packed = pack_layout(layout(100))
    for odd in (packed + b"x", packed[:-1], zlib.compress(ROWS + b"\x91"), zlib.compress(ROWS + b"\xc0")):
        with pytest.raises(Malformed, match="layout"):
            unpack_layout(odd)


def test_a_waiting_learner_sees_the_progress_of_version_0() -> None:
    made, model = seeding(), layout(2**19)
    made.reply(hello("first", model), 0.0)
    before = made.reply(hello("second", model), 0.1)
    assert made.reply(hello("second", model), 0.2) == before
    made.add_chunk(seed("first", bytes(2**21)), 0.3)
    after = made.reply(hello("second", model), 0.4)
    assert (after.verdict, after.reason != before.reason) == ("wait", True)


FIRST, SECOND, OTHER = (TensorSpec(name=name, shape=(40, 5), dtype="float32") for name in ("first", "second", "other"))


@pytest.mark.parametrize(
    ("tensors", "named"),
    [
        ((replace(FIRST, shape=(80, 5)), SECOND), ["first [40, 5]", "first [80, 5]"]),
        ((replace(FIRST, shape=(5, 40)), SECOND), ["first [40, 5]", "first [5, 40]"]),
        ((replace(FIRST, dtype="bfloat16"), SECOND), ["first [40, 5]", "float32", "bfloat16"]),
        ((replace(FIRST, kind="frozen"), SECOND), ["first [40, 5]", "trainable", "frozen"]),
        ((OTHER, SECOND), ["first [40, 5]", "other [40, 5]"]),
        ((SECOND, FIRST), ["first [40, 5]", "second [40, 5]"]),
        ((SECOND,), ["first [40, 5]"]),
        ((OTHER, FIRST, SECOND), ["other [40, 5]"]),
    ],
    ids=["wider", "transposed", "another dtype", "frozen", "another name", "another order", "one less", "one more"],
)
def test_another_model_is_refused_with_the_first_difference(tensors: tuple[TensorSpec, ...], named: list[str]) -> None:
    joining, _ = admission(Layout((FIRST, SECOND)))
    reply = joining.reply(hello("a", Layout(tensors)), 0.0)
    assert reply.verdict == "refused"
    assert all(each in reply.reason for each in named)
