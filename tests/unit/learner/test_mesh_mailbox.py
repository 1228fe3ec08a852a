"""The lockstep and the mailboxes of a mesh, with a socket between two processes."""

from __future__ import annotations

import signal
import socket
from collections.abc import Iterator

import pytest
import torch
from decoupled_diloco.common.config import RunSettings
from decoupled_diloco.common.errors import DilocoError, PeerLost, SettingError
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.common.tensors.fragments import Layout, TensorSpec
from decoupled_diloco.learner.mesh.lockstep import OtherRankLockstep, RankZeroLockstep
from decoupled_diloco.learner.mesh.mailboxes import OtherRankMailbox, RankZeroMailbox
from decoupled_diloco.learner.mesh.other_shards import OtherShards
from decoupled_diloco.learner.mesh.shard_keeper import ShardKeeper
from decoupled_diloco.learner.mesh.shared_errors import packed
from decoupled_diloco.learner.mesh.streams import Stream
from decoupled_diloco.learner.mesh.topology import DataSplit
from decoupled_diloco.learner.state.identity import Identity
from decoupled_diloco.learner.state.mailbox import Arrival, Joined, PublicFragment
from facts import raises_with
from torch.distributed import ProcessGroup
from torch.testing._internal.distributed.fake_pg import FakeStore


@pytest.fixture
def streams() -> Iterator[tuple[Stream, Stream]]:
    """The two ends of one: that of rank 0, and the other's."""
    here, there = socket.socketpair()
    ends = Stream(here, 1), Stream(there, 0)
    yield ends
    for end in ends:
        end.close()


def rank_zero(mailbox: RankZeroMailbox, stream: Stream) -> RankZeroLockstep:
    return RankZeroLockstep(mailbox, [stream], ProcessGroup(FakeStore(), 0, 2), DataSplit(0, 2), sync_every=24)


def test_what_has_arrived_waits_on_if_a_process_reports_an_error(streams: tuple[Stream, Stream]) -> None:
    own, other = streams
    mailbox = RankZeroMailbox(OtherShards([], [{}]))
    lockstep = rank_zero(mailbox, own)
    plan = balanced_plan(Layout((TensorSpec(name="w", shape=(4,), dtype="float32"),)), 1)
    settings = RunSettings(run="r", fragments=1, overlap=1, codec_up="f32", codec_down="f32")
    first, second, third = (PublicFragment(version, torch.zeros(1), f"digest {version}") for version in (1, 2, 3))
    mailbox.post_joined(Joined(plan, settings, None, 1, 0, (first,), b""))

    mailbox.deliver([Arrival(0, 1, second)])
    other.send({"error": packed(SettingError("wrong"))})
    with pytest.raises(SettingError, match=r"rank 1.*wrong") as caught:
        lockstep.boundary(5)
    assert other.receive() == {"error": packed(caught.value)}

    other.send({"tokens": 7, "finite": True, "leaves": False})
    boundary = lockstep.boundary(5)
    assert [arrival.public for arrival in boundary.arrivals] == [second]
    assert boundary.tokens == 12
    assert mailbox.awaited(0) == ["digest 2"], "the other process may be adopting it"
    mailbox.deliver([Arrival(0, 1, third)])
    assert mailbox.awaited(0) == ["digest 2", "digest 3"], "the oldest first: a process drops those before its own"


def test_a_call_that_is_interrupted_ends_the_learner_in_all_processes(streams: tuple[Stream, Stream]) -> None:
    """Its answer is on its way, and the next call would take it for its own."""
    own, other = streams
    lockstep = rank_zero(RankZeroMailbox(OtherShards([], [{}])), own)

    def interrupt(*_: object) -> None:
        raise KeyError

    before = signal.signal(signal.SIGALRM, interrupt)
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.05)
        with pytest.raises(KeyError):
            lockstep.boundary(1)
    finally:
        signal.signal(signal.SIGALRM, before)
    with raises_with(DilocoError, "interrupted", "join"):
        lockstep.boundary(1)
    with pytest.raises(PeerLost, match="has exited"):
        other.receive()


def test_a_version_that_comes_again_does_not_replace_those_in_between(streams: tuple[Stream, Stream]) -> None:
    """A syncer that resumes from a checkpoint may send the values of an earlier version once more."""
    layout = Layout((TensorSpec(name="w", shape=(4,), dtype="float32"),))
    plan = balanced_plan(layout, 1)
    me = Identity(run="r", name="me", incarnation=1, layout=layout)
    keeper, others = (
        ShardKeeper(streams[1], me, {}, lambda _: pytest.fail("no training")),
        OtherShards(streams[:1], [{}, {}]),
    )
    keeper.start(OtherRankMailbox(keeper.part, keeper.sends))
    others.begin(plan)
    versions = {name: torch.full((plan.fragments[0].length,), float(value)) for value, name in enumerate("ab")}
    for name, awaited in (("a", ""), ("b", "a"), ("a", "ab")):
        others.hold(plan.fragments[0], versions[name], name, awaited)
    for name in "aba":
        assert torch.equal(keeper.part(0, name), versions[name])
    others.close()
    keeper.end(10)


def test_a_process_that_does_not_answer_in_time_is_lost(streams: tuple[Stream, Stream]) -> None:
    with raises_with(PeerLost, "rank 1", "0.01 s"):
        streams[0].receive(0.01)


def test_a_signal_handler_may_close_what_is_being_read(streams: tuple[Stream, Stream]) -> None:
    """As a training script that leaves when its machine is taken away."""
    before = signal.signal(signal.SIGALRM, lambda *_: streams[0].close())
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.05)
        with pytest.raises(PeerLost, match="has exited"):
            streams[0].receive()
    finally:
        signal.signal(signal.SIGALRM, before)


def test_a_process_reads_why_the_first_one_has_ended(streams: tuple[Stream, Stream]) -> None:
    first, own = streams
    first.send({"error": packed(PeerLost("rank 2 of this learner has exited"))})
    first.close()
    mailbox = OtherRankMailbox(lambda *_: torch.zeros(0), lambda _: False)
    with raises_with(PeerLost, "rank 2"):
        OtherRankLockstep(mailbox, own, ProcessGroup(FakeStore(), 1, 2), DataSplit(1, 2)).boundary(1)


def test_a_closed_stream_says_that_the_process_is_lost(streams: tuple[Stream, Stream]) -> None:
    own, other = streams
    own.close()
    for stream in (own, other):
        with pytest.raises(PeerLost, match="has exited"):
            stream.receive(0.01)
