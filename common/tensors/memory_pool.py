"""A memory pool for fragments and payloads, which reuses blocks that are no longer referenced.

Fresh memory costs several times as much as a copy, because the system zeroes each page on first use. A new version of a
fragment replaces one of the same size, so a process soon stops allocating. A forked child sees the blocks as zeros, so
no tensor from this pool may be handed to a script.
"""

from __future__ import annotations

import mmap
import sys
import weakref
from collections import defaultdict, deque
from contextlib import suppress

POOLED_BYTES = 2**18
"""Minimum size of a pooled allocation. Smaller ones come from malloc, which already reuses memory."""
KEPT = 8
"""Unused blocks to keep per size: two merges in flight replace six vectors, and a checkpoint releases more."""
_MADV_WIPEONFORK = 18
"""From Linux's mman.h. Python has no name for it."""

_unused: defaultdict[int, deque[mmap.mmap]] = defaultdict(lambda: deque(maxlen=KEPT))


def new_memory(size: int) -> memoryview:
    """Allocate `size` writable, uninitialized bytes. Large blocks return to the pool once they are unreferenced."""
    if size < POOLED_BYTES:
        return memoryview(bytearray(size))
    import numpy as np  # noqa: PLC0415 the broker has none, and assembles no payloads

    step = 1 << (size.bit_length() - 4)
    block_bytes = -(-size // step) * step  # fragments differ a little in size; what is never written takes no memory
    unused = _unused[block_bytes]
    try:
        block = unused.pop()
    except IndexError:
        block = _new_block(block_bytes)
    # Every tensor, memoryview or array derived from this array keeps it alive.
    array = np.frombuffer(block, np.uint8, size)
    weakref.finalize(array, unused.append, block).atexit = False
    return array.data


def release_unused() -> None:
    """Return the unused blocks to the operating system."""
    for unused in list(_unused.values()):
        unused.clear()


def _new_block(size: int) -> mmap.mmap:
    block = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if hasattr(mmap, "MADV_HUGEPAGE"):
        with suppress(OSError):  # a kernel without large pages
            block.madvise(mmap.MADV_HUGEPAGE)
    if sys.platform == "linux":
        # A forked loader worker would keep the old content of every block that this process then reuses.
        with suppress(OSError):  # a sandbox may lack it
            block.madvise(_MADV_WIPEONFORK)
    return block
