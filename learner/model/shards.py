"""Computes which part of each tensor, and of each fragment, one process of a mesh holds.

Sharded tensors are DTensors. Every process holds a full copy of all other tensors.
"""

from __future__ import annotations

import operator
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import accumulate, product
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor

from ...common.data.ranges import size_of
from ...common.errors import SettingError
from ...common.tensors.flat_vectors import copy_all, new_vector, views
from ...common.tensors.fragments import Fragment, Layout, Plan, TensorSpan, TensorSpec
from .tensors import TensorEntry, is_wrapper, own_part

Ranges: TypeAlias = tuple[tuple[int, int], ...]
"""Indices in one dimension of a tensor, as ascending (start, stop) pairs."""


class Shard(NamedTuple):
    """The part of one tensor that a process holds."""

    ranges: tuple[Ranges, ...]
    """The ranges in each dimension. Only interleaved shards, as in a fused projection, have several."""
    is_source: bool
    """Whether deltas are computed from this process's copy. False if it only replicates another process's."""

    @property
    def shape(self) -> tuple[int, ...]:
        return tuple(map(size_of, self.ranges))

    def blocks(self, rows: range | None = None) -> Iterator[tuple[tuple[slice, ...], tuple[slice, ...]]]:
        """Yield each rectangular block of the shard, as its index in the whole tensor and its index in the shard.

        With `rows`, only those rows of the tensor are covered, and the indices are relative to them.
        """
        ranges = self.ranges if rows is None else (_within(self.ranges[0], rows), *self.ranges[1:])
        whole = [[slice(*pair) for pair in each] for each in ranges]
        local = [[slice(size_of(each[:i]), size_of(each[: i + 1])) for i in range(len(each))] for each in ranges]
        return zip(product(*whole), product(*local), strict=True)


Shards: TypeAlias = Mapping[str, Shard]
"""Shards by tensor name. A tensor without an entry is not sharded."""


def in_mesh() -> bool:
    """Return whether torch.distributed is initialized with several processes."""
    distributed = torch.distributed
    return distributed.is_available() and distributed.is_initialized() and distributed.get_world_size() > 1


def shards_of(entries: Iterable[TensorEntry], leader: int = 0) -> dict[str, Shard]:
    """Return the shards that this process holds. Raises SettingError for an unsupported placement.

    `leader` is the global rank of the learner's rank 0.
    """
    return {e.name: _shard_of(e.tensor, e.name, leader) for e in entries if hasattr(e.tensor, "device_mesh")}


class Cut(NamedTuple):
    """How one dimension of a device mesh shards one dimension of a tensor."""

    size: int
    place: int
    split_factor: int = 1


def _shard_of(tensor: Any, name: str = "a tensor", leader: int = 0) -> Shard:
    mesh = tensor.device_mesh
    is_supported = True
    is_source = leader in mesh.mesh  # a tensor on a submesh has a replica on each parallel submesh
    cuts: list[list[Cut]] = [[] for _ in tensor.shape]
    for size, place, placement in zip(mesh.shape, mesh.get_coordinate() or (), tensor.placements, strict=False):
        if placement.is_replicate():
            is_source = is_source and place == 0
        elif type(placement).__name__ in ("Shard", "_StridedShard"):
            cuts[placement.dim].append(Cut(size, place, getattr(placement, "split_factor", 1)))
        else:
            is_supported = False
    shard = Shard(tuple(map(held_ranges, tensor.shape, cuts)), is_source)
    if not is_supported or shard.shape != tuple(own_part(tensor).shape):
        raise SettingError(
            f"{name} has unsupported placements ({', '.join(map(str, tensor.placements))}); use only Shard and "
            "Replicate placements, as fully_shard and parallelize_module do"
        )
    return shard


def held_ranges(length: int, cuts: Sequence[Cut]) -> Ranges:
    """Return the index ranges that a rank holds of a dimension that is sharded by `cuts`, in the mesh's order.

    A split factor has two meanings. FSDP2 uses it to say that it shards what later mesh dimensions have already split
    into that many parts. Otherwise the tensor consists of that many fused parts, each of which is sharded.
    """
    ordered: list[Cut] = []
    for cut in reversed(cuts):
        parts = list(accumulate((later.size for later in ordered), operator.mul, initial=1))
        if cut.split_factor in parts:
            ordered.insert(parts.index(cut.split_factor), Cut(cut.size, cut.place))
        else:
            ordered.insert(0, cut)
    held: Ranges = ((0, length),)
    for size, place, fused in ordered:
        held = tuple(pair for part in range(fused) for pair in _chunk(_chunk(held, fused, part), size, place))
    return held


def _chunk(ranges: Ranges, chunks: int, index: int) -> Ranges:
    """Split the indices in `ranges` into `chunks` parts, as torch.chunk does, and return the part at `index`."""
    length = -(-size_of(ranges) // chunks)
    skipped = index * length
    found = []
    for start, stop in ranges:
        found.append((max(start, start + skipped), min(stop, start + skipped + length)))
        skipped -= stop - start
    return tuple((start, stop) for start, stop in found if start < stop)


def _within(ranges: Ranges, rows: range) -> Ranges:
    """Return the indices that are in `rows`, relative to its start."""
    clipped = ((max(start, rows.start), min(stop, rows.stop)) for start, stop in ranges)
    return tuple((start - rows.start, stop - rows.start) for start, stop in clipped if start < stop)


def is_strided(tensor: Tensor) -> bool:
    return any(hasattr(placement, "split_factor") for placement in getattr(tensor, "placements", ()))


def gathered(tensor: Tensor) -> Tensor:
    """Return the whole tensor, gathering its shards if it is a DTensor. All ranks of its mesh must call this."""
    sharded: Any = tensor
    if (mesh := getattr(tensor, "device_mesh", None)) is None:
        return tensor
    local = own_part(tensor)
    if not is_strided(tensor) or is_wrapper(local):
        whole: Tensor = sharded.to(mesh.device_type).full_tensor()  # FSDP2 may have offloaded the shards
        return whole
    # full_tensor() permutes interleaved shards that FSDP2 has sharded again.
    whole = torch.zeros(tensor.shape, dtype=local.dtype, device=mesh.device_type)
    for in_whole, in_shard in _shard_of(tensor).blocks():
        whole[in_whole] = local[in_shard]
    for dim, placement in enumerate(sharded.placements):
        if not placement.is_replicate():
            torch.distributed.all_reduce(whole.view(torch.uint8), group=mesh.get_group(dim))  # bytes preserve -0.0
    return whole


def local_plan(plan: Plan, shards: Shards) -> Plan:
    """Return `plan` with each fragment cut down to one process's shards. Never use the result in a message."""
    tensors = tuple(_local(tensor, shards) for tensor in plan.layout.tensors)
    return Plan(Layout(tensors), tuple(local_fragment(fragment, shards) for fragment in plan.fragments))


def _local(tensor: TensorSpec, shards: Shards) -> TensorSpec:
    return replace(tensor, shape=shards[tensor.name].shape) if tensor.name in shards else tensor


def local_fragment(fragment: Fragment, shards: Shards) -> Fragment:
    """Return the part of a fragment that a process with these `shards` holds, packed without padding.

    Returns `fragment` itself if none of its tensors is sharded.
    """
    if not any(span.tensor.name in shards for span in fragment.spans):
        return fragment
    spans: list[TensorSpan] = []
    for span in fragment.spans:
        rows = span.rows
        if rows is not None and (shard := shards.get(span.tensor.name)) is not None:
            rows = range(*(size_of(_within(shard.ranges[0], range(end))) for end in (rows.start, rows.stop)))
        offset = spans[-1].stop if spans else 0
        spans.append(TensorSpan(tensor=_local(span.tensor, shards), offset=offset, rows=rows))
    return Fragment(fragment.index, tuple(spans), spans[-1].stop)


def _pieces(fragment: Fragment, shards: Shards, vector: Tensor, part: Tensor) -> tuple[list[Tensor], list[Tensor]]:
    """Return views of the same blocks in the fragment's whole vector and in the local fragment's vector."""
    of_vector, of_part = [], []
    local_views = views(local_fragment(fragment, shards), part)
    for span, whole, local in zip(fragment.spans, views(fragment, vector), local_views, strict=True):
        shard = shards.get(span.tensor.name)
        for in_whole, in_shard in [((), ())] if shard is None else shard.blocks(span.rows):
            of_vector.append(whole[in_whole])
            of_part.append(local[in_shard])
    return of_vector, of_part


def static_fragments(layout: Layout) -> list[Fragment]:
    """Wrap each frozen parameter or constant buffer in a Fragment, to gather and scatter it like trained tensors."""
    return [Fragment(i, (TensorSpan(tensor=spec, offset=0),), spec.numel) for i, spec in enumerate(layout.static)]


@torch.no_grad()
def read_shard(fragment: Fragment, shards: Shards, vector: Tensor) -> Tensor:
    """Copy one rank's part out of a fragment's whole `vector`. Returns `vector` itself if nothing is sharded."""
    local = local_fragment(fragment, shards)
    if local is fragment:
        return vector
    part = new_vector(local.length, vector.dtype)
    of_vector, of_part = _pieces(fragment, shards, vector, part)
    copy_all(of_part, of_vector)
    return part


@torch.no_grad()
def write_shard(fragment: Fragment, shards: Shards, part: Tensor, vector: Tensor) -> None:
    """Copy one rank's `part` of a fragment to its place in the whole `vector`."""
    copy_all(*_pieces(fragment, shards, vector, part))


def is_needed(fragment: Fragment, shards: Shards) -> bool:
    """Return whether rank 0 needs another rank's `shards` to assemble the whole fragment; False for mere replicas."""
    return any(
        (shard := shards.get(span.tensor.name)) is not None and shard.is_source and 0 not in shard.shape
        for span in fragment.spans
    )


def flat(tensor: Tensor) -> Tensor:
    """Return a tensor's values as a flat host vector."""
    return tensor.cpu().contiguous().view(-1)
