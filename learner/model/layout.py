"""Model layout: what a model must satisfy to join a run, and the role of each of its tensors in the run (trained,
averaged or static, and how it is merged).
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from ...common.errors import SettingError
from ...common.tensors.fragments import DTYPES, MERGED_KINDS, TRAINABLE_DTYPES, Layout, MergeKind, strip_wrappers
from .base import hash_base, with_base
from .optimizer_groups import Optimizers, as_list, check_groups
from .shards import in_mesh
from .tensors import Entry, entries_of, is_opaque, is_wrapper, own_part

Masters = Mapping[str, Tensor] | None
Merge = Mapping[str, MergeKind] | None
BufferChoice = Literal["local", "mean"]


def inventory(
    model: nn.Module,
    optimizer: Optimizers = None,
    masters: Masters = None,
    merge: Merge = None,
    buffers: BufferChoice = "local",
) -> list[Entry]:
    """Every parameter and persistent buffer of `model`, each once, in the model's order, parameters first.

    optimizer: if given, each trainable parameter (or its master) must be in its groups.
    masters: name -> f32 tensor that the optimizer steps instead of a bf16 or f16 parameter.
    merge: name -> "rda" or "mean", to override the default (mean for embeddings and tensors tied to one, else rda).
    buffers: "mean" = those in floating point (not float64) are averaged; "local" = none is.
    Raises SettingError that names the first invalid tensor.
    """
    if buffers not in ("local", "mean"):
        raise SettingError(f"buffers must be 'local' or 'mean', not {buffers!r}")
    _check_sharding(model)
    entries = entries_of(model)
    _check_tensors(entries)
    by_name = {name: entry for entry in entries for name in entry.names}
    by_name |= {name: entry for entry in entries for name in entry.given_names}
    for name, kind in (merge or {}).items():
        if kind not in ("rda", "mean"):
            raise SettingError(f"merge of {name} must be 'rda' or 'mean', not {kind!r}")
        _known(by_name, name, "merge").merge = kind
    if buffers == "mean":
        _set_averaged(entries)
    for name, tensor in (masters or {}).items():
        _set_master(_known(by_name, name, "masters"), tensor)
    _check_memory(entries)
    if optimizer is not None:
        check_groups(entries, as_list(optimizer))
    if not any(e.kind == "trainable" and e.tensor.numel() for e in entries):
        raise SettingError("the model has no trainable parameter: each has requires_grad=False, or no elements")
    return entries


def layout_of(
    model: nn.Module,
    optimizer: Optimizers = None,
    masters: Masters = None,
    merge: Merge = None,
    buffers: BufferChoice = "local",
) -> Layout:
    """The layout of the model; arguments and errors as of `inventory`."""
    entries = with_base(model, inventory(model, optimizer, masters, merge, buffers))
    hash_base(entries)
    return Layout(tuple(entry.spec() for entry in entries))


def live_buffers(entries: Iterable[Entry]) -> list[str]:
    """Names of local floating-point buffers: the model may change them while it trains (running statistics)."""
    return [e.name for e in entries if e.kind == "buffer" and not e.is_base and e.tensor.is_floating_point()]


def _check_sharding(model: nn.Module) -> None:
    """The flat shards of FSDP1 do not say which part of which tensor they hold."""
    fsdp: Any = sys.modules.get("torch.distributed.fsdp")  # if nothing has imported it, the model uses none of it
    if in_mesh() and fsdp and any(isinstance(module, fsdp.FullyShardedDataParallel) for module in model.modules()):
        raise SettingError(
            "the model is sharded by FullyShardedDataParallel (FSDP1), which is not supported; shard it by fully_shard "
            "(FSDP2; with accelerate, fsdp_version=2)"
        )


def _check_tensors(entries: Iterable[Entry]) -> None:
    """Each tensor must have values, a supported dtype, and names of its own."""
    seen: set[str] = set()
    for entry in entries:
        tensor, dtype = entry.tensor, str(entry.tensor.dtype).removeprefix("torch.")
        if tensor.is_meta or is_lazy(tensor):
            raise SettingError(f"{entry.name} has no values yet; initialize the model before it joins")
        if tensor.layout is not torch.strided:
            raise SettingError(f"{entry.name} is a {tensor.layout} tensor; only dense tensors are supported")
        allowed = TRAINABLE_DTYPES if entry.kind == "trainable" else tuple(DTYPES)
        if dtype not in allowed and (entry.kind == "trainable" or not is_opaque(tensor)):
            raise SettingError(f"{entry.name} is {entry.kind} and {dtype}; supported are {', '.join(allowed)}")
        for name in entry.names:
            if name in seen:
                raise SettingError(f"two tensors of the model are both named {name} without wrapper prefixes")
            seen.add(name)


def _known(by_name: Mapping[str, Entry], name: str, argument: str) -> Entry:
    """The tensor that the caller of join() names in `argument`."""
    entry = by_name.get(name) or by_name.get(strip_wrappers(name))
    if entry is None:
        raise SettingError(f"{argument} names {name!r}, which the model does not have")
    return entry


def _set_averaged(entries: Iterable[Entry]) -> None:
    for entry in entries:
        if entry.kind == "buffer" and str(entry.tensor.dtype).removeprefix("torch.") in TRAINABLE_DTYPES:
            if not entry.tensor.isfinite().all():
                raise SettingError(
                    f"buffer {entry.name} has values that are not finite, so it cannot be averaged; if it is constant, "
                    "such as an attention mask, register it with persistent=False"
                )
            entry.kind, entry.merge = "averaged", "mean"


def _set_master(entry: Entry, tensor: Tensor) -> None:
    if entry.kind != "trainable":
        raise SettingError(f"masters names {entry.name}, which is not trainable")
    if tensor.dtype != torch.float32 or own_part(tensor).shape != own_part(entry.tensor).shape:
        raise SettingError(
            f"the master of {entry.name} must be float32 of shape {list(entry.tensor.shape)}, "
            f"not {str(tensor.dtype).removeprefix('torch.')} {list(tensor.shape)}"
        )
    entry.master = tensor


def _check_memory(entries: Sequence[Entry]) -> None:
    """Each tensor must be writable in place, and each trained one without changing another."""
    rows = [(e.name, own_part(e.tensor), e.kind in MERGED_KINDS) for e in entries]
    rows += [(f"the master of {e.name}", own_part(e.master), True) for e in entries if e.master is not None]
    rows = [row for row in rows if not is_wrapper(row[1])]  # these have no memory of their own
    for name, tensor, _ in rows:
        if overlaps_itself(tensor):
            raise SettingError(
                f"{name} has elements that are the same memory (stride {list(tensor.stride())}, as after expand()), so "
                "it cannot be written; make it a tensor of its own by .clone() before join()"
            )
    if (pair := first_overlap(rows)) is not None:
        raise SettingError(
            f"{pair[0]} and {pair[1]} share memory without being the same view of it, so the run would hold two values "
            "for one; use one parameter in both places, or give each its own memory by .clone() before join()"
        )


@dataclass
class _Place:
    """A tensor's bytes: all are in [start, stop), possibly with others in between."""

    name: str
    tensor: Tensor
    changes: bool
    start: int
    stop: int


def overlaps_itself(tensor: Tensor) -> bool:
    """Whether two elements are the same memory, as after expand(); such a tensor cannot be written in place."""
    reach = 0
    for stride, size in sorted(zip(tensor.stride(), tensor.shape, strict=True)):
        if size > 1:
            if stride <= reach:
                place, needed = _place("", tensor, changes=True), tensor.numel() * tensor.itemsize
                extent = place.stop - place.start
                if needed > extent:
                    return True
                addresses = _bytes_of(torch.arange(extent, dtype=torch.int64, device="cpu"), place, place.start)
                return len(addresses.unique()) < needed  # type: ignore[no-untyped-call]
            reach += stride * (size - 1)
    return False


def first_overlap(rows: Iterable[tuple[str, Tensor, bool]]) -> tuple[str, str] | None:
    """The names of two tensors that have memory in common; None if there are none.

    rows: (name, tensor, whether it changes); two that never change may share memory. None of the tensors may overlap
    itself. Views in each other's gaps, such as the columns of a matrix, do not overlap.
    """
    devices: defaultdict[torch.device, list[_Place]] = defaultdict(list)
    for name, tensor, changes in rows:
        if tensor.numel():
            devices[tensor.device].append(_place(name, tensor, changes=changes))
    for places in devices.values():
        for cluster in _clusters(sorted(places, key=lambda place: (place.start, place.stop))):
            if len(cluster) > 1 and (found := _collision(cluster)) is not None:
                return found
    return None


def _place(name: str, tensor: Tensor, *, changes: bool) -> _Place:
    last = sum(stride * (size - 1) for stride, size in zip(tensor.stride(), tensor.shape, strict=True))
    start = tensor.data_ptr()
    return _Place(name, tensor, changes, start, start + (last + 1) * tensor.itemsize)


def _clusters(places: Iterable[_Place]) -> list[list[_Place]]:
    """Groups whose ranges overlap; `places` are in order of their starts."""
    clusters: list[list[_Place]] = []
    stop = 0
    for place in places:
        if place.start >= stop:
            clusters.append([])
        clusters[-1].append(place)
        stop = max(stop, place.stop)
    return clusters


def _collision(cluster: list[_Place]) -> tuple[str, str] | None:
    start, stop = cluster[0].start, max(place.stop for place in cluster)
    owner = torch.full((stop - start,), -1, dtype=torch.int32, device="cpu")
    for number, place in enumerate(cluster):
        own = _bytes_of(owner, place, start)
        numbers = own.unique().tolist()  # type: ignore[no-untyped-call]
        for other in (cluster[n] for n in numbers if n >= 0):
            if place.changes or other.changes:
                return other.name, place.name
        own.fill_(number)
    return None


def _bytes_of(memory: Tensor, place: _Place, start: int) -> Tensor:
    """The tensor's bytes in `memory`, which has one element for each byte from address `start` on."""
    size = place.tensor.itemsize
    return memory.as_strided(
        (*place.tensor.shape, size), (*(s * size for s in place.tensor.stride()), 1), place.start - start
    )
