"""Validates a model and assigns each tensor its role in the run: trained, averaged or static, and its merge method."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, get_args

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from ...common.errors import SettingError
from ...common.tensors.device import check_supported
from ...common.tensors.fragments import (
    DTYPES,
    MERGED_KINDS,
    TRAINABLE_DTYPES,
    Layout,
    MergeKind,
    can_merge,
    strip_wrappers,
)
from .base import hash_base, with_base
from .buffers import buffers_to_average, can_average
from .local_tensors import mark_local
from .optimizer_groups import Optimizers, as_list, check_groups
from .shards import in_mesh
from .tensors import TensorEntry, entries_of, is_opaque, is_wrapper, own_part
from .training_state import unwrapped

Masters = Mapping[str, Tensor] | None
Merge = Mapping[str, MergeKind] | None


def inventory(
    model: nn.Module,
    optimizer: Optimizers = None,
    masters: Masters = None,
    merge: Merge = None,
    local: Sequence[str] = (),
) -> list[TensorEntry]:
    """List each parameter and persistent buffer of `model` once, in the model's order, parameters first.

    Args:
        model: The module to inspect.
        optimizer: If given, its groups must contain each trainable parameter, or the parameter's master.
        masters: Maps the name of a bf16 or f16 parameter to the f32 tensor that the optimizer updates in its place.
        merge: Maps a name to a merge method, in place of the one that `merge_methods` chooses. A buffer
            that is named with "mean" is averaged, in addition to those that `buffers_to_average` chooses.
        local: Name patterns of the entries to mark as `is_local`.

    Raises:
        SettingError: An argument or a tensor is invalid. The message names the first invalid tensor.
    """
    _check_sharding(model, optimizer)
    entries = entries_of(model)
    _check_tensors(entries)
    mark_local(entries, local)
    by_name = {name: entry for entry in entries for name in entry.names}
    by_name |= {name: entry for entry in entries for name in entry.given_names}
    averaged = buffers_to_average([entry for entry in entries if not entry.is_local])
    for name, kind in (merge or {}).items():
        if kind not in get_args(MergeKind):
            raise SettingError(f"merge of {name} must be one of {', '.join(get_args(MergeKind))}, not {kind!r}")
        entry = _known(by_name, name, "merge")
        if not can_merge(kind, entry.tensor.ndim):
            raise SettingError(f"{name} has shape {list(entry.tensor.shape)}, so it cannot be merged as {kind!r}")
        if entry.kind == "buffer":
            _check_averaged(entry, kind)
            averaged.append(entry)
        entry.merge = kind
    for entry in averaged:
        entry.kind = "averaged"
        entry.merge = "mean"
    for name, tensor in (masters or {}).items():
        _set_master(_known(by_name, name, "masters"), tensor)
    _check_memory(entries)
    if optimizer is not None:
        check_groups(entries, as_list(optimizer))
    if not any(e.kind == "trainable" and e.tensor.numel() for e in entries):
        raise SettingError(
            "the model has no trainable parameter; set requires_grad=True on at least one non-empty parameter"
        )
    return entries


def layout_of(
    model: nn.Module,
    optimizer: Optimizers = None,
    masters: Masters = None,
    merge: Merge = None,
) -> Layout:
    """Return the names, shapes and dtypes of the model's tensors. See `inventory` for the arguments and errors."""
    entries = with_base(model, inventory(model, optimizer, masters, merge))
    hash_base(entries)
    return Layout(tuple(entry.spec() for entry in entries))


def _check_sharding(model: nn.Module, optimizer: Optimizers) -> None:
    """Reject DeepSpeed ZeRO and FSDP1, whose flat shards do not record which part of which tensor they hold."""
    has_zero_optimizer = any(type(unwrapped(each)).__name__.startswith("DeepSpeedZero") for each in as_list(optimizer))
    if has_zero_optimizer or any(hasattr(parameter, "ds_id") for parameter in model.parameters()):
        raise SettingError(
            "DeepSpeed ZeRO is not supported, because it trains its own flat copies of the weights. Remove the "
            "DeepSpeed configuration to use DDP. If the model then does not fit, use FSDP2: with a Hugging Face "
            """Trainer, --fsdp full_shard --fsdp_config '{"version": 2}'; with accelerate, fsdp_version: 2; with """
            "Lightning, ModelParallelStrategy"
        )
    fsdp: Any = sys.modules.get("torch.distributed.fsdp")  # if nothing has imported it, the model uses none of it
    if in_mesh() and fsdp and any(isinstance(module, fsdp.FullyShardedDataParallel) for module in model.modules()):
        raise SettingError(
            "the model is sharded by FullyShardedDataParallel (FSDP1), which is not supported; shard it with "
            "fully_shard (FSDP2; with accelerate, fsdp_version=2)"
        )


def _check_tensors(entries: Iterable[TensorEntry]) -> None:
    """Check that each tensor has values, a supported dtype and unique names."""
    seen: set[str] = set()
    for entry in entries:
        tensor = entry.tensor
        dtype = str(entry.tensor.dtype).removeprefix("torch.")
        if tensor.is_meta or is_lazy(tensor):
            raise SettingError(f"{entry.name} has no values yet; initialize the model before it joins")
        check_supported(tensor.device, entry.name)
        if tensor.layout is not torch.strided:
            raise SettingError(f"{entry.name} is a {tensor.layout} tensor; only dense tensors are supported")
        allowed = TRAINABLE_DTYPES if entry.kind == "trainable" else tuple(DTYPES)
        if dtype not in allowed and (entry.kind == "trainable" or not is_opaque(tensor)):
            raise SettingError(
                f"{entry.name} is {entry.kind} and {dtype}; the supported dtypes are {', '.join(allowed)}"
            )
        for name in entry.names:
            if name in seen:
                raise SettingError(f"two tensors of the model are both named {name} without wrapper prefixes")
            seen.add(name)


def _known(by_name: Mapping[str, TensorEntry], name: str, argument: str) -> TensorEntry:
    """Return the entry called `name`, or raise a SettingError that blames the join() argument `argument`."""
    entry = by_name.get(name) or by_name.get(strip_wrappers(name))
    if entry is None:
        raise SettingError(f"{argument} names {name!r}, which the model does not have")
    return entry


def _check_averaged(buffer: TensorEntry, kind: MergeKind) -> None:
    if kind != "mean":
        raise SettingError(f"{buffer.name} is a buffer, so its merge method must be 'mean', not {kind!r}")
    if not can_average(buffer):
        raise SettingError(
            f"buffer {buffer.name} cannot be averaged, because it is not a finite float32, bfloat16 or float16 tensor; "
            "convert it, or remove it from merge"
        )


def _set_master(entry: TensorEntry, tensor: Tensor) -> None:
    if entry.kind != "trainable":
        raise SettingError(f"masters names {entry.name}, which is not trainable")
    if tensor.dtype != torch.float32 or own_part(tensor).shape != own_part(entry.tensor).shape:
        raise SettingError(
            f"the master of {entry.name} must be float32 of shape {list(entry.tensor.shape)}, "
            f"not {str(tensor.dtype).removeprefix('torch.')} {list(tensor.shape)}"
        )
    entry.master = tensor


def _check_memory(entries: Sequence[TensorEntry]) -> None:
    """Check that each tensor is writable in place, and that no trained tensor overlaps another tensor."""
    rows = [(e.name, own_part(e.tensor), e.kind in MERGED_KINDS) for e in entries]
    rows += [(f"the master of {e.name}", own_part(e.master), True) for e in entries if e.master is not None]
    rows = [row for row in rows if not is_wrapper(row[1])]  # these have no memory of their own
    for name, tensor, _ in rows:
        if overlaps_itself(tensor):
            raise SettingError(
                f"{name} has elements that share memory (stride {list(tensor.stride())}, as after expand()), so it "
                "cannot be written in place; replace it with a .clone() before join()"
            )
    if (pair := first_overlap(rows)) is not None:
        raise SettingError(
            f"{pair[0]} and {pair[1]} share memory without being the same view of it, so the run would hold two "
            "values for the same element; use one parameter in both places, or give each its own memory with .clone() "
            "before join()"
        )


@dataclass
class _Place:
    """The address range [start, stop) of a tensor. A strided tensor may leave gaps in it."""

    name: str
    tensor: Tensor
    changes: bool
    start: int
    stop: int


def overlaps_itself(tensor: Tensor) -> bool:
    """Return whether two elements share memory, as after expand(). Such a tensor cannot be written in place."""
    reach = 0
    for stride, size in sorted(zip(tensor.stride(), tensor.shape, strict=True)):
        if size > 1:
            if stride <= reach:
                place = _place("", tensor, changes=True)
                needed = tensor.numel() * tensor.itemsize
                extent = place.stop - place.start
                if needed > extent:
                    return True
                addresses = _bytes_of(torch.arange(extent, dtype=torch.int64, device="cpu"), place, place.start)
                return len(addresses.unique()) < needed  # type: ignore[no-untyped-call]
            reach += stride * (size - 1)
    return False


def first_overlap(rows: Iterable[tuple[str, Tensor, bool]]) -> tuple[str, str] | None:
    """Return the names of two tensors that share memory, or None.

    Each row is (name, tensor, whether it changes). Tensors that never change may share memory with each other. No
    tensor may overlap itself. Interleaved views, such as the columns of a matrix, do not overlap.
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
    """Group the tensors whose address ranges overlap. `places` must be sorted by start address."""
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
    """Return a view of the tensor's bytes in `memory`, which has one element per byte, starting at address `start`."""
    size = place.tensor.itemsize
    return memory.as_strided(
        (*place.tensor.shape, size), (*(s * size for s in place.tensor.stride()), 1), place.start - start
    )
