"""Reads safetensors files one tensor at a time.

The safetensors library maps the whole file to read it, which also counts as memory.
"""

from __future__ import annotations

import io
import json
import math
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from ...common.tensors.flat_vectors import DTYPE_OF, bytes_of
from ...common.tensors.tensor_chunks import NAME_OF
from ..model import spill
from .backend import Bytes


def read_tensors(chunks: Iterator[Bytes], size: int) -> dict[str, Tensor]:
    """Parse a safetensors file of `size` bytes from `chunks`, as `tensor_chunks` wrote it, and return its tensors.

    The checksum is known only at the end, so a corrupt header may raise ValueError, LookupError or TypeError.
    """
    dtypes = {NAME_OF[name]: dtype for name, dtype in DTYPE_OF.items()}
    tensors = {}
    current = io.BytesIO()

    def read(shape: Sequence[int], dtype: torch.dtype = torch.uint8) -> Tensor:
        nonlocal current
        if min(shape, default=0) < 0 or math.prod(shape) * dtype.itemsize > size:
            raise ValueError("the header does not fit the file's size")
        tensor = torch.empty(shape, dtype=dtype, device="cpu")
        missing = bytes_of(tensor)
        while missing := missing[current.readinto(missing) :]:
            if (chunk := next(chunks, None)) is None:
                raise ValueError("the file is truncated")
            current = io.BytesIO(chunk)
        return tensor

    header_bytes = int.from_bytes(bytes_of(read([8])), "little")
    for name, row in json.loads(bytes(bytes_of(read([header_bytes])))).items():
        tensors[name] = spill.keep(read(row["shape"], dtypes[row["dtype"]]))
    if current.read(1) or any(chunks):
        raise ValueError("the file is longer than its header says")
    return tensors
