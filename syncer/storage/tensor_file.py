"""Write and read safetensors files one tensor at a time.

The safetensors library needs all tensors in memory to write a file (some versions also copy them), and maps the whole
file to read it, which also counts as memory.
"""

from __future__ import annotations

import io
import json
import math
from collections.abc import Callable, Iterator, Mapping, Sequence

import torch
from torch import Tensor

from ...common.tensors.flat_vectors import DTYPE_OF, bytes_of
from ..model import spill
from .backend import Bytes

NAME_OF = {
    "float64": "F64",
    "float32": "F32",
    "float16": "F16",
    "bfloat16": "BF16",
    "int64": "I64",
    "int32": "I32",
    "int16": "I16",
    "int8": "I8",
    "uint8": "U8",
    "bool": "BOOL",
}
"""Maps torch's dtype names to those of the safetensors format."""
PART_BYTES = 2**20
"""Write size: small enough to be hashed and copied within the CPU cache."""
Form = tuple[torch.dtype, Sequence[int]]
"""Dtype and shape of a tensor."""


def tensor_chunks(
    forms: Mapping[str, Form], tensor: Callable[[str], Tensor], metadata: Mapping[str, str] | None = None
) -> Iterator[Bytes]:
    """Yield, in chunks, a safetensors file with the tensors named in `forms`.

    `tensor` returns the values for a name. It is called once per name, after the previous result has been yielded.
    """
    names = sorted(forms, key=lambda name: -forms[name][0].itemsize)  # so that each tensor is aligned
    header: dict[str, object] = {"__metadata__": dict(metadata)} if metadata else {}
    end = 0
    for name in names:
        dtype, shape = forms[name]
        begin, end = end, end + dtype.itemsize * torch.Size(shape).numel()
        kind = NAME_OF[str(dtype).removeprefix("torch.")]
        header[name] = {"dtype": kind, "shape": list(shape), "data_offsets": [begin, end]}
    head = json.dumps(header).encode()
    head += b" " * (-len(head) % 8)
    yield len(head).to_bytes(8, "little") + head
    for name in names:
        content = bytes_of(tensor(name))
        for begin in range(0, len(content), PART_BYTES):
            yield content[begin : begin + PART_BYTES]


def read_tensors(chunks: Iterator[Bytes], size: int) -> dict[str, Tensor]:
    """Parse a safetensors file of `size` bytes from `chunks`, as `tensor_chunks` wrote it, and return its tensors.

    The checksum is known only at the end, so a corrupt header may raise ValueError, LookupError or TypeError.
    """
    dtypes = {kind: DTYPE_OF[name] for name, kind in NAME_OF.items()}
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
