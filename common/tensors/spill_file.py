"""Temporary files that hold tensors in place of memory.

A spill file is written once with `write` and then only read through a private mapping. A full disk is therefore an
error from `write` and never a SIGBUS, even on a copy-on-write file system. The files have no name, so the kernel frees
them when the process exits, however it exits.
"""

from __future__ import annotations

import errno
import mmap
import os
import shutil
import tempfile
import threading
import weakref
from contextlib import suppress
from functools import cache
from pathlib import Path
from queue import SimpleQueue

import numpy as np
import torch
from torch import Tensor

from ..files import nearest_existing
from .memory_pool import release_unused


class SpillFile:
    """A nameless file that is written in pieces, and then mapped. Methods raise OSError."""

    def __init__(self, directory: Path, size: int) -> None:
        release_unused()
        directory = nearest_existing(directory)
        if shutil.disk_usage(directory).free < size:  # so that retries do not take the last space from the log
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        with tempfile.TemporaryFile(dir=directory) as file:
            self._descriptor = os.dup(file.fileno())
            self._size = size
        weakref.finalize(self, _close, self._descriptor).atexit = False

    def write(self, offset: int, content: memoryview) -> None:
        while content:
            written = os.pwrite(self._descriptor, content, offset)
            offset = offset + written
            content = content[written:]

    def map(self, dtype: torch.dtype) -> Tensor:
        os.close(os.dup(self._descriptor))  # network file systems report a failed write on close
        mapping = mmap.mmap(self._descriptor, self._size, access=mmap.ACCESS_COPY)
        array = np.frombuffer(mapping, np.uint8)
        weakref.finalize(array, _unmap_queue().put, mapping).atexit = False
        return torch.frombuffer(array.data, dtype=dtype)


def _close(descriptor: int) -> None:
    with suppress(OSError):  # `write` or `map` has reported it
        os.close(descriptor)


@cache
def _unmap_queue() -> SimpleQueue[mmap.mmap]:
    """Return the queue of a thread that frees mapped files, so that no other thread waits for the disk."""
    queue: SimpleQueue[mmap.mmap] = SimpleQueue()

    def drop() -> None:
        while True:
            queue.get()

    threading.Thread(target=drop, name="unmap", daemon=True).start()
    return queue
