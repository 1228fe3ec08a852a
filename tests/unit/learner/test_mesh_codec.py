"""The ranks of a mesh encode and decode their own shards, with the results of one process and little traffic."""

from __future__ import annotations

import socket
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import torch
from decoupled_diloco.common.errors import Malformed
from decoupled_diloco.common.net.messages import DeltaRequest
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.common.tensors.digests import FULL_DIGEST_EVERY
from decoupled_diloco.common.tensors.flat_vectors import bytes_of, cast_through, decayed, views
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.common.tensors.fragments import Layout, TensorSpec
from decoupled_diloco.learner.mesh.mailboxes import OtherRankMailbox
from decoupled_diloco.learner.mesh.other_shards import OtherShards
from decoupled_diloco.learner.mesh.shard_keeper import ShardKeeper
from decoupled_diloco.learner.mesh.streams import Stream
from decoupled_diloco.learner.model.shards import Cut, Shard, held_ranges, read_shard
from decoupled_diloco.learner.state.counters import Counts
from decoupled_diloco.learner.state.identity import Identity
from decoupled_diloco.learner.state.mailbox import Capture, PublicFragment
from torch import Tensor

RANKS = 8
REQUEST = DeltaRequest(run="r", term=1, round_id=0, t=0, fragment=0, version=0, attempt=1, contributors=())
ODD = {"a": (37, 50), "b": (3,), "c": (5, 300), "unsharded": (200,), "d": (64, 256)}
TRANSFORMER = {"embedding": (1001, 576), "norm": (576,), "up": (1536, 576), "down": (576, 1536)}

Placement = Callable[[int, int], tuple[list[list[Cut]], bool] | None]
"""Given a rank and a tensor's number of dimensions: the cuts of each dimension, and whether the rank is a source."""
LAYOUTS: dict[str, Placement] = {
    "ddp": lambda *_: None,
    "fsdp": lambda rank, dims: ([[Cut(8, rank)], []][:dims], True),
    "hsdp": lambda rank, dims: ([[Cut(4, rank % 4)], []][:dims], rank < 4),
    "fsdp and row-wise": lambda rank, dims: (
        [[Cut(4, rank // 2)], [Cut(2, rank % 2)]][:dims],
        dims > 1 or rank % 2 == 0,
    ),
    "fused": lambda rank, dims: ([[Cut(8, rank, 3)], []][:dims], True),
}


class CountingSocket(socket.socket):
    """Counts the bytes in both directions."""

    bytes = 0

    def sendall(self, data: Any, *more: Any) -> None:
        self.bytes += len(data)
        super().sendall(data, *more)

    def recv(self, *arguments: Any) -> Any:
        self.bytes += len(data := super().recv(*arguments))
        return data

    def recv_into(self, *arguments: Any, **options: Any) -> int:
        self.bytes += (size := super().recv_into(*arguments, **options))
        return size


class Mesh:
    """Rank 0's side, and the real background threads of the other ranks."""

    def __init__(self, shapes: dict[str, tuple[int, ...]], placement: Placement, dtype: str) -> None:
        layout = Layout(tuple(TensorSpec(name=name, shape=shape, dtype=dtype) for name, shape in shapes.items()))
        plan, me = balanced_plan(layout, 1), Identity(run="r", name="me", incarnation=1, layout=layout)
        self.fragment = plan.fragments[0]
        self.shards: list[dict[str, Shard]] = [{} for _ in range(RANKS)]
        for rank, shards in enumerate(self.shards):
            for name, shape in shapes.items():
                if name != "unsharded" and (placed := placement(rank, len(shape))):
                    shards[name] = Shard(tuple(map(held_ranges, shape, placed[0])), placed[1])
        self.sockets, self.keepers = list[CountingSocket](), list[ShardKeeper]()
        for shards in self.shards[1:]:
            near, far = socket.socketpair()
            self.sockets.append(CountingSocket(fileno=near.detach()))
            keeper = ShardKeeper(Stream(far, 0), me, shards, lambda _: pytest.fail("no training"))
            keeper.start(OtherRankMailbox(keeper.part, keeper.sends))
            self.keepers.append(keeper)
        self.others = OtherShards([Stream(each, rank) for rank, each in enumerate(self.sockets, 1)], self.shards)
        self.others.begin(plan)
        self.hold(self.random_vector())  # as in a join, which ends after every rank has replied

    @property
    def traffic(self) -> int:
        return sum(each.bytes for each in self.sockets)

    def random_vector(self) -> Tensor:
        vector = torch.zeros(self.fragment.length)
        for view in views(self.fragment, vector):
            view.normal_()
        return vector

    def encode(self, codec: str, public: Tensor, theta: Tensor, decay_shares: tuple[float, ...] = ()) -> Tensor:
        def capture(rank: int) -> Capture:
            parts = [read_shard(self.fragment, self.shards[rank], vector) for vector in (public, theta)]
            return Capture(REQUEST, 0, parts[0], parts[1], Counts(0, 0), Counts(1, 1), (), () if rank else decay_shares)

        for rank, keeper in enumerate(self.keepers, 1):
            keeper.mailbox.put_capture(capture(rank))
        return self.others.encode(self.fragment, CODECS[codec], capture(0))

    def hold(self, public: Tensor) -> PublicFragment:
        return PublicFragment(0, self.others.hold(self.fragment, public, "old", ()), "old")

    def apply_step(self, codec: str, base: PublicFragment, payload: Tensor) -> Tensor:
        return self.others.apply_step(self.fragment, CODECS[codec], base, "new", bytes_of(payload), awaited=())


@contextmanager
def mesh_of(shapes: dict[str, tuple[int, ...]], layout: str, dtype: str = "float32") -> Iterator[Mesh]:
    mesh = Mesh(shapes, LAYOUTS[layout], dtype)
    try:
        yield mesh
    finally:
        mesh.others.close()
        for keeper in mesh.keepers:
            keeper.end(10)


@pytest.mark.parametrize("codec", ["f32", "bf16", "int8", "int4"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_payloads_and_shards_are_those_of_one_process(layout: str, codec: str) -> None:
    with mesh_of(ODD, layout, "bfloat16") as mesh:
        fragment, public, theta = mesh.fragment, mesh.random_vector(), mesh.random_vector()
        if layout != "ddp":
            expected = CODECS[codec].encode_delta(cast_through(fragment, public), theta)
            assert torch.equal(mesh.encode(codec, public, theta), expected)
        payload, stepped = CODECS[codec].encode_step(public, theta)
        parts = [mesh.apply_step(codec, mesh.hold(public), payload), *(each.part(0, "new") for each in mesh.keepers)]
        for part, shards in zip(parts, mesh.shards, strict=True):
            assert torch.equal(part, read_shard(fragment, shards, stepped))


@pytest.mark.parametrize("layout", [name for name in LAYOUTS if name != "ddp"])
def test_every_rank_leaves_out_the_weight_decay_that_rank_0_reports(layout: str) -> None:
    with mesh_of(ODD, layout) as mesh:
        public, theta = mesh.random_vector(), mesh.random_vector()
        shares = tuple(0.1 * index for index in range(len(mesh.fragment.spans)))
        expected = CODECS["int4"].encode_delta(decayed(mesh.fragment, public, shares), theta)
        assert torch.equal(mesh.encode("int4", public, theta, shares), expected)


@pytest.mark.parametrize("index", [0, 250, 1849], ids=["rank 0", "a shared block", "the last rank"])
def test_a_value_that_is_not_finite_is_reported_and_the_mesh_goes_on(index: int) -> None:
    with mesh_of(ODD, "fsdp") as mesh:
        public, theta = mesh.random_vector(), mesh.random_vector()
        with pytest.raises(Malformed, match="nonfinite"):
            mesh.encode("int4", public, theta.index_fill(0, torch.tensor(index), torch.nan))
        assert torch.equal(mesh.encode("int4", public, theta), CODECS["int4"].encode_delta(public, theta))


@pytest.mark.parametrize("layout", ["ddp", "fsdp"])
def test_an_invalid_update_leaves_every_rank_its_version(layout: str) -> None:
    with mesh_of(ODD, layout) as mesh:
        public = mesh.random_vector()
        base, (payload, stepped) = mesh.hold(public), CODECS["int4"].encode_step(public, mesh.random_vector())
        with pytest.raises(Malformed, match="size"):
            mesh.apply_step("int4", base, payload[:-1])
        with pytest.raises(Malformed, match="code"):
            mesh.apply_step("int4", base, torch.cat([payload[:-1], torch.tensor([0x88], dtype=torch.uint8)]))
        assert torch.equal(mesh.others.held(mesh.fragment, "new", mesh.apply_step("int4", base, payload)), stepped)


@pytest.mark.parametrize(
    ("layout", "width"), [("ddp", 576), ("fsdp", 576), ("fused", 576), ("hsdp", 576), ("fsdp and row-wise", 1024)]
)
def test_few_bytes_per_parameter_and_cycle_pass_through_rank_0(layout: str, width: int) -> None:
    shapes = {name: tuple(width if n == 576 else n for n in shape) for name, shape in TRANSFORMER.items()}
    with mesh_of(shapes, layout) as mesh:
        public, theta = mesh.random_vector(), mesh.random_vector()
        base, (payload, _) = mesh.hold(public), CODECS["int4"].encode_step(public, theta)
        mesh.apply_step("int4", base, payload)  # the ranks report their blocks once
        before = mesh.traffic
        for _ in range(FULL_DIGEST_EVERY):
            if layout != "ddp":
                mesh.encode("int4", public, theta)
            own = mesh.apply_step("int4", base, payload)
        mesh.others.held(mesh.fragment, "new", own)
        shared_memory = len(payload) if layout == "ddp" else 0
        per_cycle = (mesh.traffic - before) / FULL_DIGEST_EVERY + shared_memory
        assert per_cycle <= 1.5 * mesh.fragment.parameters


@pytest.mark.parametrize("layout", ["ddp", "hsdp"])
def test_a_replica_does_not_keep_its_captures(layout: str) -> None:
    with mesh_of(ODD, layout) as mesh:
        theta = mesh.random_vector()
        reference = weakref.ref(theta)
        mesh.keepers[-1].mailbox.put_capture(Capture(REQUEST, 0, theta, theta, Counts(0, 0), Counts(1, 1), ()))
        del theta
        assert reference() is None
