"""Serialization of the static tensors: all values, concatenated in layout order, little endian."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

from .flat_vectors import DTYPE_OF
from .fragments import Layout


def static_tensors(layout: Layout, static: bytes | memoryview) -> Iterator[tuple[str, Tensor]]:
    """Deserialize the frozen parameters and constant buffers in `static`, yielding each one's name and a copy."""
    offset = 0
    for spec in layout.static:
        values = bytearray(static[offset : offset + spec.bytes])
        dtype = DTYPE_OF[spec.dtype]
        flat = torch.frombuffer(values, dtype=dtype) if values else torch.empty(0, dtype=dtype, device="cpu")
        yield spec.name, flat.view(spec.shape)
        offset += spec.bytes
