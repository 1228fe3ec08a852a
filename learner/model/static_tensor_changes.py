"""Tracks learner-specific values in static tensors (frozen parameters and persistent buffers).

These are the tensors that training has changed, and the running statistics that a learner keeps when it joins.
"""

from __future__ import annotations

import zlib
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn.modules.batchnorm import _NormBase

from ...common.tensors.flat_vectors import DTYPE_OF, bytes_of
from ...common.tensors.static_tensor_format import pack
from .local_model import LocalModel

EXACT_BYTES = 2**20
"""Up to this size the checksum covers all bytes of a tensor, on the host. For a larger one it covers the sums of its
rows, computed on the tensor's device: a change that only swaps 8-byte words within a row is not detected.
"""
ROW_BYTES = 4096


@dataclass(frozen=True)
class StaticChanges:
    """Static tensors that training has changed, as the learner offers them at the end of a run."""

    count: int
    """Number of tensors."""
    payload: bytes
    """Their values, packed by `common.tensors.static_tensor_format`."""


class StaticTensorWatch:
    """Detects which of a model's static tensors have changed since this object was created."""

    def __init__(self, local_model: LocalModel) -> None:
        self._local_model = local_model
        self._before = [_checksum(tensor) for tensor in local_model.static_tensors()]

    def changes(self) -> StaticChanges:
        """Copies of the tensors whose checksums have changed, except for sharded ones."""
        layout, tensors = self._local_model.plan.layout, self._local_model.static_tensors()
        shapes = {entry.name: entry.tensor.shape for entry in self._local_model.all_entries}
        values = {
            i: bytes(bytes_of(tensor.to(DTYPE_OF[spec.dtype])))
            for i, (spec, tensor, before) in enumerate(zip(layout.static, tensors, self._before, strict=True))
            if shapes[spec.name] == spec.shape and _checksum(tensor) != before
        }
        return StaticChanges(len(values), pack(layout, values))


@torch.no_grad()
def _checksum(tensor: Tensor) -> int:
    octets = tensor.detach().contiguous().reshape(-1).view(torch.uint8)
    if len(octets) <= EXACT_BYTES:
        return zlib.crc32(bytes_of(octets))
    if octets.storage_offset() % 8:
        octets = octets.clone()  # only aligned bytes can be viewed as int64
    whole = len(octets) // ROW_BYTES * ROW_BYTES
    rows = octets[:whole].view(torch.int64).view(-1, ROW_BYTES // 8).sum(dim=1)
    return zlib.crc32(bytes_of(octets[whole:]), zlib.crc32(bytes_of(rows)))


def own_statistics(local_model: LocalModel) -> list[str]:
    """Return the names of the running statistics that a joining learner keeps.

    It keeps those of normalization layers that are in training mode and have seen batches, because the run has no newer
    ones. All other layers load the run's statistics.
    """
    name_of = {id(entry.tensor): entry.name for entry in local_model.all_entries if entry.kind == "buffer"}
    names = []
    for module in local_model.model.modules():
        if isinstance(module, _NormBase) and module.training and module.num_batches_tracked:
            tensors = (module.running_mean, module.running_var, module.num_batches_tracked)
            names += [name_of[id(tensor)] for tensor in tensors if id(tensor) in name_of]
    return names
