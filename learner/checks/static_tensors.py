"""Detects changes to tensors that a run treats as constant: frozen parameters, and buffers that are not averaged."""

from __future__ import annotations

import torch

from ...common.tensors.flat_vectors import bytes_of
from ...common.tensors.fragments import MERGED_KINDS
from ..model.local_model import LocalModel
from ..model.tensors import Entry, is_opaque, own_part

SAMPLE_ELEMENTS = 61


class StaticTensorWatch:
    """Compares samples of each tensor with those at the join.

    Version counters would miss writes through `.data`, the usual way to update an EMA teacher.
    """

    def __init__(self, local_model: LocalModel) -> None:
        self._local_model = local_model
        base = {spec.name for spec in local_model.plan.layout.base}
        watched = (entry for entry in local_model.all_entries if _is_watched(entry, is_base=entry.name in base))
        self._samples = [(entry, _sample(entry)) for entry in watched]

    def changed(self) -> list[Entry]:
        """Return the tensors that have changed. Waits for the device."""
        self._local_model.find_buffers()
        return [entry for entry, before in self._samples if _sample(entry) != before]


def _is_watched(entry: Entry, *, is_base: bool) -> bool:
    # Kernels may repack quantized weights in the first forward pass.
    is_quantized = is_opaque(entry.tensor) or (is_base and not entry.tensor.is_floating_point())
    # BatchNorm's counter changes in every step, but has no effect on a model's predictions.
    is_batch_counter = entry.name.endswith("num_batches_tracked")
    return not (entry.kind in MERGED_KINDS or is_quantized or is_batch_counter)


def _sample(entry: Entry) -> bytes:
    values = own_part(entry.tensor).reshape(-1)
    sample = values[:: len(values) // SAMPLE_ELEMENTS + 1]
    return bytes(bytes_of(sample.clone(memory_format=torch.contiguous_format))) if len(sample) else b""
