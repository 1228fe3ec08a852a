"""A small global model with every odd tensor in it, for tests of the syncer's state and its checkpoints."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from decoupled_diloco.common.config import RunSettings
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.common.tensors.flat_vectors import cast_through
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.common.tensors.fragments import Fragment, Layout, Plan, TensorSpec
from decoupled_diloco.syncer.model.global_model import GlobalModel, MergeResult
from decoupled_diloco.syncer.storage.backend import open_storage
from decoupled_diloco.syncer.storage.checkpoint import Checkpoints
from decoupled_diloco.syncer.storage.model_file import save_model
from safetensors.torch import load_file
from torch import Tensor

LAYOUT = Layout(
    (
        TensorSpec(name="embedding.weight", shape=(40, 16), dtype="float32", merge="mean", tied=("head.weight",)),
        TensorSpec(name="hidden.weight", shape=(48, 16), dtype="bfloat16"),
        TensorSpec(name="narrow.weight", shape=(16, 48), dtype="float16"),
        TensorSpec(name="prime", shape=(131,), dtype="float32"),
        TensorSpec(name="scalar", shape=(), dtype="float32"),
        TensorSpec(name="one", shape=(1,), dtype="bfloat16"),
        TensorSpec(name="nothing", shape=(0, 8), dtype="float32"),
        TensorSpec(name="frozen.weight", shape=(5, 3), dtype="bfloat16", kind="frozen"),
        TensorSpec(name="mask", shape=(3,), dtype="bool", kind="buffer"),
        TensorSpec(name="count", shape=(), dtype="int64", kind="buffer"),
    )
)
PLAN = balanced_plan(LAYOUT, 3)
STATIC = bytes(range(30)) + bytes([1, 0, 1]) + (77).to_bytes(8, "little")


def settings(**changes: Any) -> RunSettings:
    return RunSettings(**{"run": "tiny", "fragments": 3, "sync_every": 6, **changes})


def vector(part: Fragment, generator: torch.Generator, scale: float = 1.0) -> Tensor:
    """Random flat f32 values as parameters hold them, zero in the holes."""
    flat = torch.zeros(part.length)
    for span in part.spans:
        flat[span.offset : span.stop] = torch.randn(span.numel, generator=generator) * scale
    return cast_through(part, flat)


def vectors(plan: Plan = PLAN, seed: int = 0) -> list[Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return [vector(part, generator) for part in plan.fragments]


def fresh(**changes: Any) -> GlobalModel:
    return GlobalModel.from_version_zero(PLAN, settings(**changes), vectors(), STATIC)


def delta(state: GlobalModel, fragment: int, generator: torch.Generator, scale: float = 0.02) -> Tensor:
    """What the syncer decodes from a learner that went a random way from the current version."""
    part = state.plan.fragments[fragment]
    anchor = cast_through(part, state.public[fragment])
    theta = cast_through(part, anchor + vector(part, generator, scale))
    codec = state.settings.codec_up
    return CODECS[codec].decode_delta(anchor, CODECS[codec].encode_delta(anchor, theta))


def merge(state: GlobalModel, fragment: int, deltas: Sequence[Tensor], weights: Sequence[float]) -> MergeResult:
    """Merge and commit, as the syncer does."""
    merged = state.merge(fragment, deltas, weights)
    state.commit(merged)
    return merged


def advance(state: GlobalModel, rounds: int = 1, seed: int = 0) -> None:
    """Merge two learners' deltas into every fragment, `rounds` times."""
    generator = torch.Generator().manual_seed(seed)
    for _ in range(rounds):
        for fragment in range(state.plan.P):
            merge(state, fragment, [delta(state, fragment, generator) for _ in range(2)], [1.0, 3.0])


def exported(state: GlobalModel) -> dict[str, Tensor]:
    """Every tensor of the model, as in its file."""
    with TemporaryDirectory() as folder:
        save_model(state, Path(folder) / "model.safetensors")
        return load_file(Path(folder) / "model.safetensors")


def reader(location: Path | str) -> Checkpoints:
    return Checkpoints(open_storage(location))


def leader(location: Path | str) -> Checkpoints:
    store = reader(location)
    store.log.take_over()
    return store


def root(store: Checkpoints) -> Path:
    return Path(str(store.storage))


@contextmanager
def seeded(location: Path | str) -> Iterator[Checkpoints]:
    """The leader of a storage with version 0 in it."""
    store = leader(location)
    store.write_version_zero(fresh())
    yield store
