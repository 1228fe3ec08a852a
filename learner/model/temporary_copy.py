"""Temporary copies of a whole model, which go into a file if they are large.

A script may first evaluate or save hours after its start, and should not need more memory then. The kernel caches the
file while memory is free, and evicts it otherwise.
"""

from __future__ import annotations

import errno
import os
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache
from itertools import accumulate
from pathlib import Path

import torch
from torch import Tensor

from ...common.files import nearest_existing
from ...common.log import get_logger
from ...common.process.limits import is_memory_backed
from ...common.tensors.device import device_count
from ...common.tensors.flat_vectors import bytes_of
from ...common.tensors.spill_file import SpillFile
from ...common.units import size
from .shards import in_mesh

log = get_logger("learner")

MIN_FILE_BYTES = 64 * 10**6
"""Smaller copies stay in memory, where they take far less than PyTorch itself."""
RESERVED_COPIES = 3
"""A copy leaves this multiple of its size free on the disk, because the script may be about to save a checkpoint there:
the weights, and Adam's two moments. Each rank on the machine saves its own shard of those."""
ALIGN_BYTES = 64
"""Alignment of each tensor in the file, as in PyTorch's own allocator."""


def temporary_copies(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return exact copies on the host: in a mapped file if they are large and a disk has room, or else in memory."""
    plain = {index: tensor for index, tensor in enumerate(tensors) if _is_plain(tensor)}
    mapped = dict(zip(plain, _spill(list(plain.values())), strict=False))
    return [mapped[index] if index in mapped else tensor.to("cpu", copy=True) for index, tensor in enumerate(tensors)]


def _is_plain(tensor: Tensor) -> bool:
    """Return whether a tensor has bytes, and can be rebuilt from them with its dtype and shape."""
    is_dense = tensor.layout == torch.strided and not tensor.is_quantized
    return type(tensor) in (Tensor, torch.nn.Parameter) and is_dense and tensor.numel() > 0


def _spill(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return copies in a file on the first usable disk, or [] if they have to stay in memory."""
    total_bytes = sum(tensor.nbytes for tensor in tensors)
    if total_bytes < MIN_FILE_BYTES:
        return []
    for directory in _directories():
        with suppress(OSError):  # the folder is read-only, or its disk is too full
            if not is_memory_backed(directory):
                return _write_and_map(tensors, nearest_existing(directory))
    _warn_once(size(total_bytes), size((1 + RESERVED_COPIES) * _local_ranks() * total_bytes))
    return []


def _local_ranks() -> int:
    """Return the number of ranks on this machine. Without torchrun's variable, assume one for each GPU."""
    if (given := os.environ.get("LOCAL_WORLD_SIZE", "")).isdecimal():
        return max(1, int(given))
    return max(1, device_count("cuda")) if in_mesh() else 1


def _directories() -> Iterator[Path]:
    with suppress(FileNotFoundError):  # a read-only container may have no temporary folder
        yield Path(tempfile.gettempdir())
    if os.environ.get("TMPDIR"):  # the user has chosen a folder, and the others may be on a slow network disk
        return
    if volume := os.environ.get("DILOCO_DIRECTORY"):  # under Compose, whose /tmp is in memory
        yield Path(volume)
    yield Path()


def _write_and_map(tensors: Sequence[Tensor], directory: Path) -> list[Tensor]:
    padded_sizes = (tensor.nbytes + -tensor.nbytes % ALIGN_BYTES for tensor in tensors[:-1])
    offsets = list(accumulate(padded_sizes, initial=0))
    file_bytes = offsets[-1] + tensors[-1].nbytes
    file = SpillFile(directory, file_bytes)
    for tensor, offset in zip(tensors, offsets, strict=True):
        # Check before every write, because a machine's other ranks and learners make their copies at the same time.
        unwritten_bytes = file_bytes - offset
        if shutil.disk_usage(directory).free < unwritten_bytes + RESERVED_COPIES * _local_ranks() * file_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        file.write(offset, bytes_of(tensor))
    content = bytes_of(file.map(torch.uint8))
    # Each copy gets its own storage, because torch.save() refuses views of one storage with different dtypes.
    return [
        torch.frombuffer(content, dtype=tensor.dtype, count=tensor.numel(), offset=offset).view(tensor.shape)
        for tensor, offset in zip(tensors, offsets, strict=True)
    ]


@cache
def _warn_once(copy_size: str, needed_size: str) -> None:
    message = (
        f"a temporary copy of the model takes {copy_size} of memory; to keep it in a file instead, set TMPDIR "
        f"to a folder on a disk with {needed_size} free"
    )
    log.warning("copy_in_memory", message=message)
