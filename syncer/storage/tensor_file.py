"""Safetensors files, written and read one tensor at a time. The safetensors library writes a file from tensors that are
all in memory (some versions copy them), and reads one through a map of the whole file, which counts as memory, too.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import torch
from torch import Tensor

from ...common.tensors.flat_vectors import DTYPE_OF, bytes_of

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
"""The format's name of each dtype."""
PART_BYTES = 2**20
"""Written at once, so that it is hashed and copied in the cache."""
Form = tuple[torch.dtype, Sequence[int]]
"""Dtype and shape of a tensor."""


def write_tensors(
    path: Path, forms: Mapping[str, Form], tensor: Callable[[str], Tensor], metadata: Mapping[str, str] | None = None
) -> str:
    """Write a file with the tensors named in `forms`; returns its sha256 (hex). OSError if that fails.

    tensor: returns the values for a name. It is called once for each, and its result is written before the next call.
    """
    names = sorted(forms, key=lambda name: -forms[name][0].itemsize)  # so that each tensor is aligned
    header: dict[str, object] = {"__metadata__": dict(metadata)} if metadata else {}
    end = 0
    for name in names:
        dtype, shape = forms[name]
        begin, end = end, end + dtype.itemsize * torch.Size(shape).numel()
        kind = NAME_OF[str(dtype).removeprefix("torch.")]
        header[name] = {"dtype": kind, "shape": list(shape), "data_offsets": [begin, end]}
    head, sha256 = json.dumps(header).encode(), hashlib.sha256()
    head += b" " * (-len(head) % 8)
    with path.open("wb") as file:

        def write(content: bytes | memoryview) -> None:
            sha256.update(content)
            file.write(content)

        write(len(head).to_bytes(8, "little") + head)
        for name in names:
            content = bytes_of(tensor(name))
            for begin in range(0, len(content), PART_BYTES):
                write(content[begin : begin + PART_BYTES])
    return sha256.hexdigest()


def read_tensors(path: Path, wanted: Callable[[str], bool]) -> dict[str, Tensor]:
    """The tensors with a `wanted` name, in memory of their own. For files that `write_tensors` or the safetensors
    library wrote, and whose hash was checked; OSError, ValueError or KeyError for others.
    """
    dtypes, tensors = {kind: DTYPE_OF[name] for name, kind in NAME_OF.items()}, {}
    with path.open("rb") as file:
        size = int.from_bytes(file.read(8), "little")
        header = json.loads(file.read(size))
        header.pop("__metadata__", None)
        for name in filter(wanted, header):
            row = header[name]
            tensors[name] = torch.empty(row["shape"], dtype=dtypes[row["dtype"]], device="cpu")
            file.seek(8 + size + row["data_offsets"][0])
            content = bytes_of(tensors[name])
            if file.readinto(content) != len(content):
                raise ValueError(f"{path} ends within {name}")
    return tensors
