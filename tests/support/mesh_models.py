"""Models of a learner that may be a mesh, and the ways to shard them."""

from __future__ import annotations

import os

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

SIZE = int(os.environ.get("WORLD_SIZE", "1"))


class Model(nn.Module):
    """Lengths that two processes cannot halve, tied weights, frozen ones, a buffer."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.embedding = nn.Embedding(33, 16)
        self.block = nn.Sequential(nn.Linear(16, 37), nn.Tanh(), nn.Linear(37, 16))
        self.frozen = nn.Linear(16, 16).requires_grad_(requires_grad=False)
        self.head = nn.Linear(16, 33, bias=False)
        self.head.weight = self.embedding.weight
        self.register_buffer("seen_mask", torch.arange(5.0))

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.embedding(tokens)
        return self.head(x + self.block(x) + self.frozen(x))  # type: ignore[no-any-return]


class OddModel(Model):
    """Also compiled names, a bf16 part, an empty tensor, a scalar, a prime length, and rows that no token uses."""

    def __init__(self, how: str) -> None:
        super().__init__()
        self.block = torch.compile(self.block)  # type: ignore[assignment]
        self.low = nn.Linear(16, 16, dtype=torch.bfloat16)
        is_whole = how == "ddp"  # fully_shard takes neither scalars nor gradients without elements
        self.none = nn.Parameter(torch.empty(0, 8), requires_grad=is_whole)
        self.one = nn.Parameter(torch.ones(() if is_whole else 1))
        self.prime = nn.Parameter(torch.zeros(257))
        self.register_buffer("seen", torch.arange(5.0))  # averaged
        self.bias = nn.Embedding(300, 33)
        nn.init.zeros_(self.bias.weight)

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.embedding(tokens) * self.one + self.none.sum() + self.prime.mean()
        x = x + self.block(x) + self.frozen(x) + self.low(x.bfloat16()).float()
        return self.head(x) + self.bias(tokens)  # type: ignore[no-any-return]


def sharded(model: nn.Module, how: str) -> nn.Module:
    if how == "ddp":
        return DistributedDataParallel(model)
    if how == "tp":
        plan = {"block.0": ColwiseParallel(use_local_output=False), "block.2": RowwiseParallel()}
        return parallelize_module(model, init_device_mesh("cpu", (SIZE,)), plan)
    if how in ("fsdp", "hsdp"):
        shape, names = ((SIZE,), ("shards",)) if how == "fsdp" else ((2, SIZE // 2), ("copies", "shards"))
        mesh = init_device_mesh("cpu", shape, mesh_dim_names=names)
        for part in model.children():
            if part is not model.embedding and part is not model.head:
                fully_shard(part, mesh=mesh)
        fully_shard(model, mesh=mesh)
    return model


def made_on_meta() -> nn.Module:
    """As torchtitan makes a model: sharded without values, which come later, and with gathered parameters in bf16."""
    with torch.device("meta"):
        model = Model()
    policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.float32)
    fully_shard(model.block, mp_policy=policy)
    fully_shard(model, mp_policy=policy)
    model.to_empty(device="cpu")
    with torch.no_grad():
        for values in model.state_dict().values():
            values.fill_(0.1)
    return model
