"""Shards: which part of each tensor one process of a mesh holds, and a fragment as far as that process holds it. Pure.

Sharded tensors are torch's DTensors. Each process holds all other tensors whole.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor

from ...common.errors import SettingError
from ...common.tensors.flat_vectors import copy_all, new_vector, views
from ...common.tensors.fragments import Fragment, Layout, Plan, TensorSpan, TensorSpec
from .tensors import Entry, own_part


class Shard(NamedTuple):
    """The part of one tensor that a process holds."""

    start: tuple[int, ...]
    """Index of its first element in each dimension."""
    shape: tuple[int, ...]
    is_source: bool
    """Other processes may hold the same part; a capture reads that of this one."""


Shards: TypeAlias = Mapping[str, Shard]
"""By tensor name. Tensors that are missing are held whole."""


def in_mesh() -> bool:
    """Whether this process trains one model together with the others of torch.distributed."""
    distributed = torch.distributed
    return distributed.is_available() and distributed.is_initialized() and distributed.get_world_size() > 1


def shards_of(entries: Iterable[Entry]) -> dict[str, Shard]:
    """The shards that this process holds. Raises SettingError for a tensor that is cut in another way than torch.chunk
    cuts one.
    """
    return {entry.name: _shard_of(entry) for entry in entries if hasattr(entry.tensor, "device_mesh")}


def _shard_of(entry: Entry) -> Shard:
    tensor: Any = entry.tensor
    kinds: Any = sys.modules["torch.distributed.tensor"]  # loaded, since this is a DTensor; loading it takes a second
    start, shape, is_source = [0] * tensor.ndim, list(tensor.shape), True
    for size, place, placement in zip(
        tensor.device_mesh.shape, tensor.device_mesh.get_coordinate() or (), tensor.placements, strict=False
    ):
        if type(placement) is kinds.Replicate:
            is_source = is_source and place == 0
        elif type(placement) is kinds.Shard:
            whole, length = shape[placement.dim], -(-shape[placement.dim] // size)
            start[placement.dim] += min(whole, place * length)
            shape[placement.dim] = max(0, min(length, whole - place * length))
        else:
            shape = []
            break
    if tuple(shape) != tuple(own_part(tensor).shape):
        raise SettingError(
            f"{entry.name} is cut in a way that is not supported ({', '.join(map(str, tensor.placements))}); use "
            "placements of Shard and Replicate only, as DDP, fully_shard and HSDP do without tensor parallelism"
        )
    return Shard(tuple(start), tuple(shape), is_source)


def _rows(span: TensorSpan, shard: Shard) -> tuple[int, int]:
    """The rows of the whole tensor that are both in the span and in the shard, as (start, stop)."""
    held = range(shard.start[0], shard.start[0] + shard.shape[0])
    wanted = span.rows or range(span.tensor.shape[0])
    start = min(max(held.start, wanted.start), wanted.stop)
    return start, max(start, min(held.stop, wanted.stop))


def local_plan(plan: Plan, shards: Shards) -> Plan:
    """The plan of what a process with these `shards` holds: for its own model, never for a message."""
    tensors = tuple(_local(tensor, shards) for tensor in plan.layout.tensors)
    return Plan(Layout(tensors), tuple(local_fragment(fragment, shards) for fragment in plan.fragments))


def _local(tensor: TensorSpec, shards: Shards) -> TensorSpec:
    return replace(tensor, shape=shards[tensor.name].shape) if tensor.name in shards else tensor


def local_fragment(fragment: Fragment, shards: Shards) -> Fragment:
    """The fragment as far as a process with these `shards` holds it; its flat vector has no holes then. The fragment
    itself if the process holds all of it.
    """
    if not any(span.tensor.name in shards for span in fragment.spans):
        return fragment
    spans: list[TensorSpan] = []
    for span in fragment.spans:
        rows = span.rows
        if rows is not None and (shard := shards.get(span.tensor.name)) is not None:
            start, stop = _rows(span, shard)
            rows = range(start - shard.start[0], stop - shard.start[0]) if stop > start else range(0)
        offset = spans[-1].stop if spans else 0
        spans.append(TensorSpan(tensor=_local(span.tensor, shards), offset=offset, rows=rows))
    return Fragment(fragment.index, tuple(spans), spans[-1].stop)


def _pieces(fragment: Fragment, shards: Shards, vector: Tensor) -> list[Tensor]:
    """The same part inside the fragment's whole vector, a view for each span."""
    found = []
    for span, view in zip(fragment.spans, views(fragment, vector), strict=True):
        piece = view
        if (shard := shards.get(span.tensor.name)) is not None:
            start, stop = _rows(span, shard)
            piece = piece.narrow(0, start - (span.rows.start if span.rows else 0), stop - start)
            for dim in range(1, len(shard.shape)):
                piece = piece.narrow(dim, shard.start[dim], shard.shape[dim])
        found.append(piece)
    return found


def static_fragments(layout: Layout) -> list[Fragment]:
    """Each static tensor as a fragment of its own."""
    return [Fragment(i, (TensorSpan(tensor=spec, offset=0),), spec.numel) for i, spec in enumerate(layout.static)]


@torch.no_grad()
def read_shard(fragment: Fragment, shards: Shards, vector: Tensor) -> Tensor:
    """The local fragment's vector, copied from the whole one; `vector` itself if the process holds all of it."""
    local = local_fragment(fragment, shards)
    if local is fragment:
        return vector
    part = new_vector(local.length, vector.dtype)
    copy_all(views(local, part), _pieces(fragment, shards, vector))
    return part


@torch.no_grad()
def write_shard(fragment: Fragment, shards: Shards, part: Tensor, vector: Tensor) -> None:
    """Copy a local fragment's vector to its place in the whole one."""
    copy_all(_pieces(fragment, shards, vector), views(local_fragment(fragment, shards), part))


def is_needed(fragment: Fragment, shards: Shards, *, is_rank_zero: bool) -> bool:
    """Whether a capture needs the part of a process with these `shards`, or another one has the same values."""
    return any(
        is_rank_zero if (shard := shards.get(span.tensor.name)) is None else shard.is_source and 0 not in shard.shape
        for span in fragment.spans
    )


def flat(tensor: Tensor) -> Tensor:
    """A tensor's values as a flat host vector."""
    return tensor.cpu().contiguous().view(-1)
