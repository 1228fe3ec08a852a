"""Writes safetensors files one tensor at a time.

The safetensors library needs all tensors in memory to write a file, and some versions also copy them.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence

import torch
from torch import Tensor

from .flat_vectors import bytes_of

NAME_OF = {
    "float64": "F64",
    "float32": "F32",
    "float16": "F16",
    "bfloat16": "BF16",
    "float8_e4m3fn": "F8_E4M3",
    "float8_e5m2": "F8_E5M2",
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
) -> Iterator[bytes | memoryview]:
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
