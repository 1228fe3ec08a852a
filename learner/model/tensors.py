"""Enumerates a model's parameters and persistent buffers, with their names and this process's part of each.

Names are those of the model's own state_dict, without the parts that wrappers such as torch.compile and DDP insert. A
tensor with several names is one tensor: it is sent once and written once, in place, and so stays tied.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from ...common.tensors.base_digest import BaseDigest
from ...common.tensors.fragments import MERGED_KINDS, Kind, MergeKind, TensorSpec
from .merge_methods import merge_methods

WRAPPERS = (
    ("torch._dynamo.eval_frame", "OptimizedModule", "_orig_mod"),
    ("torch.nn.parallel.distributed", "DistributedDataParallel", "module"),
    ("torch.nn.parallel.data_parallel", "DataParallel", "module"),
    ("torch.distributed.fsdp.fully_sharded_data_parallel", "FullyShardedDataParallel", "_fsdp_wrapped_module"),
    ("torch.distributed.algorithms._checkpoint.checkpoint_wrapper", "ActivationWrapper", "_checkpoint_wrapped_module"),
    (__name__, "WithParameters", "model"),
)
"""Wrapper modules: where the class is defined, its name, and the attribute that holds the wrapped module."""


class WithParameters(nn.Module):
    """Wraps a model together with extra parameters, without changing the names of the model's tensors.

    Args:
        model: The model.
        parameters: The parameters by their dotted names, which must not start with "model".
    """

    def __init__(self, model: nn.Module, parameters: Mapping[str, nn.Parameter]) -> None:
        super().__init__()
        self.model = model
        for name, parameter in parameters.items():
            *path, attribute = name.split(".")
            owner: nn.Module = self
            for part in path:
                owner = owner._modules.setdefault(part, nn.Module())  # type: ignore[assignment]  # noqa: SLF001
            owner.register_parameter(attribute, parameter)


@dataclass
class TensorEntry:
    """One tensor of the model: its names, and the tensors to read and write."""

    names: list[str]
    tensor: Tensor
    """The model's own parameter or buffer."""
    kind: Kind
    master: Tensor | None = None
    """f32 tensor of the same shape that the optimizer steps instead of the parameter."""
    merge: MergeKind = "rda"
    given_names: set[str] = field(default_factory=set)
    """The tensor's names in the model as it was passed, including wrapper prefixes such as DDP's "module"."""
    objects: list[Tensor] = field(default_factory=list)
    """Every parameter or buffer object with these names: several if two objects are views of the same memory."""
    is_base: bool = False
    """Whether the tensor is part of the frozen base model, which the run compares by `digest` instead of sending."""
    digest: BaseDigest | None = None
    is_local: bool = False
    """Whether the tensor stays at this site, and is therefore not part of the run's layout (see local_tensors.py)."""

    @property
    def name(self) -> str:
        return self.names[0]

    @property
    def source(self) -> Tensor:
        """The tensor that the optimizer updates: the f32 master copy if there is one, or else the model's own."""
        return self.tensor if self.master is None else self.master

    @property
    def sources(self) -> list[Tensor]:
        """Tensors of which an optimizer must hold at least one, so that the entry is trained."""
        return self.objects if self.master is None else [self.master]

    def spec(self) -> TensorSpec:
        return TensorSpec(
            name=self.name,
            shape=tuple(self.tensor.shape),
            dtype=str(self.source.dtype).removeprefix("torch."),
            kind="base" if self.is_base else self.kind,
            merge=self.merge if self.kind in MERGED_KINDS and not self.is_base else "rda",
            tied=tuple(self.names[1:]),
            digest=self.digest,
        )


def entries_of(model: nn.Module) -> list[TensorEntry]:
    """Return every parameter and persistent buffer of `model`, each once, in the model's order, parameters first.

    Names that refer to the same memory, through one object or through identical views, share one entry.
    """
    entries: dict[Any, TensorEntry] = {}
    named = list(named_tensors(model))  # first, because resharding replaces the parameters of FSDP2 modules
    modules = dict(model.named_modules(remove_duplicate=False))
    methods = merge_methods({name: modules[path] for path, name in own_paths(modules).items()})
    for name, given_name, tensor, kind in named:
        key: Any = id(tensor)
        if not is_lazy(tensor) and tensor.layout is torch.strided and not tensor.is_meta:
            part = own_part(tensor)
            if part.numel() and not is_wrapper(part):
                key = (part.device, part.data_ptr(), part.shape, part.stride(), part.dtype)
        entry = entries.setdefault(key, TensorEntry(names=[], tensor=tensor, kind=kind))
        if name not in entry.names:
            entry.names.append(name)
        entry.given_names.add(given_name)
        if all(tensor is not known for known in entry.objects):
            entry.objects.append(tensor)
        # Views of one memory can play different roles. The mean of an embedding wins, and otherwise plain RDA.
        merge = methods.get(id(tensor), "rda")
        is_first_role = len(entry.given_names) == 1
        if is_first_role or merge == "mean":
            entry.merge = merge
        elif entry.merge not in (merge, "mean"):
            entry.merge = "rda"
        if kind == "trainable":
            entry.kind = kind
    return list(entries.values())


class _Named(NamedTuple):
    """A parameter or buffer with one of its names. `given_name` includes wrapper prefixes, and `name` does not."""

    name: str
    given_name: str
    tensor: Tensor
    kind: Kind


def named_tensors(model: nn.Module) -> Iterator[_Named]:
    """Yield each parameter and persistent buffer, once for each of its names."""
    modules = dict(model.named_modules(remove_duplicate=False))
    reshard_modules(modules.values())
    own = own_paths(modules)
    for path, module in modules.items():
        for name, parameter in module.named_parameters(recurse=False, remove_duplicate=False):
            kind: Kind = "trainable" if parameter.requires_grad else "frozen"
            yield _Named(_join(own[path], name), _join(path, name), parameter, kind)
    for path, module in modules.items():
        for name, buffer in module._buffers.items():  # noqa: SLF001 - torch has no public way to ask what is persistent
            if buffer is not None and name not in module._non_persistent_buffers_set:  # noqa: SLF001
                yield _Named(_join(own[path], name), _join(path, name), buffer, "buffer")


def own_paths(modules: Mapping[str, nn.Module]) -> dict[str, str]:
    """Map each module's path to its path without wrappers. In `modules`, parents must precede their children."""
    wrappers = [
        (getattr(sys.modules[place], name), attribute)
        for place, name, attribute in WRAPPERS
        if place in sys.modules  # a class that was never imported has no objects
    ]
    own: dict[str, str] = {}
    for path in modules:
        parent, _, attribute = path.rpartition(".")
        holder = modules[parent] if path else None
        wrapped = any(isinstance(holder, wrapper) and attribute == held for wrapper, held in wrappers)
        own[path] = own[parent] if wrapped else _join(own[parent], attribute) if path else ""
    return own


def _join(path: str, name: str) -> str:
    return f"{path}.{name}" if path else name


def own_part(tensor: Tensor) -> Tensor:
    """Return this process's part of a tensor, detached: the local shard of a DTensor, or else the whole tensor.

    Do not cache the result: FSDP2 may replace a shard's memory in the first forward pass.
    """
    if not hasattr(tensor, "to_local"):
        return tensor.detach()
    with torch.no_grad():
        shard: Tensor = tensor.to_local()
        return shard


def is_wrapper(tensor: Tensor) -> bool:
    """Return whether `tensor` is of a subclass that keeps its data in other tensors, as those of torchao do."""
    return hasattr(tensor, "__tensor_flatten__")


def is_opaque(tensor: Tensor) -> bool:
    """Return whether `tensor` is quantized in a form that the run can compare by hash, but not send."""
    is_float8 = tensor.is_floating_point() and tensor.itemsize == 1
    return is_float8 or getattr(tensor, "quant_state", None) is not None or is_wrapper(own_part(tensor))


def reshard_modules(modules: Iterable[Any]) -> None:
    """Reshard the FSDP2 modules among `modules`, in case a forward pass has left their parameters gathered."""
    for module in modules:
        if hasattr(module, "reshard"):
            module.reshard()
