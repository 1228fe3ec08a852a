"""Meshes of four and eight ranks: `python mesh_layouts.py FOLDER [SCENARIO ...]` writes FOLDER/SCENARIO-RANK.pt.

The ranks are forked from one process, so that torch is imported once.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import decoupled_diloco
import torch
import torch.distributed as dist
from decoupled_diloco.learner.model.layout import layout_of
from decoupled_diloco.learner.model.local_model import LocalModel
from mesh_training import batches, error_of, refused, several_hosts, state_of, step_on, train_model
from safetensors.torch import load_file
from syncer_run import syncer_run
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Replicate, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, SequenceParallel, parallelize_module
from torch.distributed.tensor.placement_types import _StridedShard
from torch.multiprocessing.spawn import start_processes
from torch.nn.parallel import DistributedDataParallel

STEPS = 4
LAYOUTS = {"tp": (1, 1, 4), "fsdp-tp": (1, 2, 2), "hsdp": (2, 2, 1), "hsdp-tp": (2, 2, 2)}
"""Sizes of the mesh dimensions: replicas, FSDP2 shards, tensor-parallel shards."""


class Fused(nn.Module):
    """Two projections in one matrix, which transformers shards so that each rank has rows of both."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.randn(32, 16) / 4)

    def whole(self) -> Tensor:
        return self.weight.full_tensor() if isinstance(self.weight, DTensor) else self.weight

    def forward(self, x: Tensor) -> Tensor:
        gate, up = nn.functional.linear(x, self.whole()).chunk(2, -1)
        return gate.sigmoid() * up


class Model(nn.Module):
    """Sizes that no mesh divides evenly, and an embedding so large that it spans both fragments."""

    def __init__(self, seed: int = 0) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.frozen = nn.Linear(16, 16).requires_grad_(requires_grad=False)
        torch.manual_seed(seed)
        self.embedding = nn.Embedding(1001, 16)
        self.norm, self.sequence_norm = nn.LayerNorm(16), nn.LayerNorm(16)
        self.block = nn.Sequential(nn.Linear(16, 37), nn.Tanh(), nn.Linear(37, 16))
        self.fused = Fused()
        self.head = nn.Linear(16, 33)

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.norm(self.embedding(tokens * 31))
        x = self.block(x + self.frozen(x) + self.fused(x))
        return self.head(self.sequence_norm(x))  # type: ignore[no-any-return]


def tensor_parallel(model: Model, mesh: DeviceMesh) -> Model:
    plan = {
        "embedding": RowwiseParallel(input_layouts=Replicate()),
        "frozen": ColwiseParallel(output_layouts=Replicate()),
        "block.0": ColwiseParallel(use_local_output=False),
        "block.2": RowwiseParallel(use_local_output=False),
        "sequence_norm": SequenceParallel(),
        "head": ColwiseParallel(output_layouts=Replicate()),
    }
    parallelize_module(model, mesh, plan)
    fused = distribute_tensor(model.fused.weight, mesh, [_StridedShard(0, split_factor=2)])
    model.fused.weight = nn.Parameter(fused, model.fused.weight.requires_grad)
    return model


def distributed(model: Model, layout: str) -> Model:
    replicas, shards, columns = LAYOUTS[layout]
    mesh = init_device_mesh("cpu", LAYOUTS[layout], mesh_dim_names=("replicas", "shards", "tp"))
    if columns > 1:
        tensor_parallel(model, mesh["tp"])
    if replicas * shards > 1:
        for module in (model.block, model.fused, model):
            fully_shard(module, mesh=mesh["replicas", "shards"] if replicas > 1 else mesh["shards"])
    return model


def gathered(model: Any) -> dict[str, Tensor]:
    """full_tensor() of each tensor. It permutes a fused matrix under FSDP2, so that is read as forward() sees it."""
    state = state_of(model)
    if hasattr(model.fused, "unshard"):
        model.fused.unshard()
        state["fused.weight"] = model.fused.whole().detach().clone()
        model.fused.reshard()
    return state


def optimizer_of(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1)


def train(layout: str | None) -> dict[str, Any]:
    model = Model() if layout is None else distributed(Model(), layout)
    return train_model(model, optimizer_of(model), STEPS, Model(), gathered)


@contextmanager
def real_run(*, open_length: bool = False, **settings: Any) -> Iterator[str]:
    """The address of a real broker and syncer, which run in rank 0."""
    settings |= {"codec_up": "f32", "codec_down": "f32"}  # no kernels to compile
    with ExitStack() as stack:
        address = [""]
        if dist.get_rank() == 0:
            folder = Path(stack.enter_context(TemporaryDirectory()))
            address = [stack.enter_context(syncer_run(folder, open_length=open_length, **settings)).address]
        dist.broadcast_object_list(address)
        yield address[0]
        dist.barrier()


def three_learners() -> dict[str, Any]:
    """One job, one run: rank 0 alone, ranks 1 and 2 with DDP, 4 to 7 with FSDP2 and TP over TCP. Rank 3 is idle."""
    rank = dist.get_rank()
    halves = init_device_mesh("cpu", (2, 2, 2), mesh_dim_names=("half", "shards", "tp"))
    alone, pair, four = (dist.new_group(ranks) for ranks in ([0], [1, 2], [4, 5, 6, 7]))
    group = {0: alone, 1: pair, 2: pair}.get(rank, four)
    model = Model(seed=rank // 4)
    wrapped = DistributedDataParallel(model, process_group=pair) if rank in (1, 2) else model
    if rank >= 4:
        tensor_parallel(model, halves["tp"])
        for module in (model.fused, model):
            fully_shard(module, mesh=halves["shards"])
    optimizer = optimizer_of(model)
    with real_run(steps=6, quorum=3) as address, several_hosts("127.0.0.2"), patch.dict(os.environ, DILOCO_NAME="job"):
        if rank == 3:
            return {
                "error": error_of(lambda: decoupled_diloco.join(model, optimizer, address=address, process_group=group))
            }
        with decoupled_diloco.join(
            wrapped, optimizer, address=address, job=decoupled_diloco.Job(steps=6), process_group=group
        ) as session:
            before = gathered(model)
            for rows in islice(batches(session.data_rank, session.data_world_size), 2):
                session.step(rows.numel(), step_on(wrapped, optimizer, rows))
            session.finish()
    found = {"name": session.name, "tokens": session.adapter.tokens / session.local_steps, "before": before}
    if rank >= 4:  # as an orphaned learner does
        LocalModel(wrapped, session.adapter.plan).save(Path(sys.argv[1]) / "saved", {}, group)
        found["saved"] = load_file(Path(sys.argv[1]) / "saved")
    return found | {"model": gathered(model)}


def base_digests() -> list[list[str]]:
    """The hashes of a large frozen fused matrix: whole, and sharded in each way."""
    found = []
    for layout in (None, "tp", "fsdp-tp", "hsdp"):
        model = Model()
        model.fused.weight = nn.Parameter(torch.randn(32, 10_000).round())  # includes -0.0
        if layout is not None:
            distributed(model, layout)
        model.fused.requires_grad_(requires_grad=False)
        found.append([spec.digest.exact for spec in layout_of(model).base if spec.digest])
    return found


def frozen_base() -> list[str]:
    """The outcomes of joining one run with a large frozen matrix: whole, strided, and strided with a changed row."""

    def outcome(layout: str | None, scale: float) -> str:
        model = Model()
        model.fused.weight = nn.Parameter(torch.randn(2**15, 16), requires_grad=False)
        model.fused.weight[0] = -0.0
        model.fused.weight[-1] *= scale
        model = distributed(model, layout) if layout else model
        return error_of(lambda: decoupled_diloco.join(model, None, address=address).close())

    with real_run() as address:
        return [outcome(None, 1), outcome("fsdp-tp", 1), outcome("fsdp-tp", 2)]


def ending(how: str) -> dict[str, Any]:
    """A run that takes its length from the mesh, and ends at that length or earlier."""
    model = DistributedDataParallel(Model()) if how == "uneven" else distributed(Model(), "fsdp-tp")
    optimizer, steps = optimizer_of(model), {"length": 100, "uneven": 1 + dist.get_rank()}.get(how, 2)
    with (
        real_run(open_length=True) as address,
        patch.dict(os.environ, DILOCO_MAY_STOP="1"),
        decoupled_diloco.join(model, optimizer, address=address, job=decoupled_diloco.Job(steps=6)) as session,
        model.join() if isinstance(model, DistributedDataParallel) else nullcontext(),
    ):
        length = session.progress.steps
        for rows in islice(batches(session.data_rank, session.data_world_size), steps):
            if not session.step(rows.numel(), step_on(model, optimizer, rows), batch=rows):
                break
        finished = session.stop_run() if how == "stop" else session.finish()
    return {"end": (finished, length, session.local_steps), "model": gathered(getattr(model, "module", model))}


def wrong_groups() -> list[str]:
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "tp"))
    return [
        refused(DistributedDataParallel(Model(), process_group=mesh.get_group("tp"))),
        refused(tensor_parallel(Model(), mesh["tp"])),
        refused(DistributedDataParallel(Model()), process_group=mesh.get_group("tp")),
        refused(DistributedDataParallel(tensor_parallel(Model(), mesh["tp"]), device_mesh=mesh["dp"])),
    ]


SCENARIOS: dict[str, tuple[int, Callable[[], Any]]] = {
    **{name: (a * b * c, partial(train, name)) for name, (a, b, c) in LAYOUTS.items()},
    "base-digests": (4, base_digests),
    **{f"end-{how}": (4, partial(ending, how)) for how in ("length", "finish", "stop", "uneven")},
    "frozen-base": (4, frozen_base),
    "wrong-groups": (4, wrong_groups),
    "three-learners": (8, three_learners),
}
"""The number of ranks, and what each runs."""


def run_rank(rank: int, size: int, folder: Path, names: list[str]) -> None:
    os.environ |= {"LOCAL_RANK": str(rank), "LOCAL_WORLD_SIZE": str(size), "MASTER_ADDR": "127.0.0.1"}
    dist.init_process_group("gloo", init_method=f"file://{folder}/store-{size}", rank=rank, world_size=size)
    for name in names:
        torch.save(SCENARIOS[name][1](), folder / f"{name}-{rank}.pt")
        dist.barrier()
    dist.destroy_process_group()


def main(folder: str, *wanted: str) -> None:
    torch.set_num_threads(1)
    optimizer_of(Model())  # the first optimizer imports torch._dynamo
    for size in (4, 8):
        if names := [name for name in wanted or SCENARIOS if SCENARIOS[name][0] == size]:
            start_processes(run_rank, (size, Path(folder), names), size, start_method="fork")  # type: ignore[no-untyped-call]


if __name__ == "__main__":
    main(*sys.argv[1:])
