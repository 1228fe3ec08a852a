"""Tells slow work on the whole model from work that has stalled.

Reading or writing a model can take hours, so it has no fixed timeout. Each piece of progress postpones a deadline
instead. There is one deadline for the process, because the syncer's loop often waits for another thread's work.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Sized
from typing import TypeVar

from ...common.config import SLOWEST_LOCAL_BYTES_PER_SECOND

STALL_SECONDS = 300.0
"""Work has stalled after this long without progress."""
Chunk = TypeVar("Chunk", bound=Sized)

_deadline = 0.0


def note_progress(pending_bytes: int = 0) -> None:
    """Restart the timeout, with extra time for `pending_bytes` that are processed next in one blocking call."""
    global _deadline  # noqa: PLW0603 see the module's docstring
    allowed_seconds = STALL_SECONDS + pending_bytes / SLOWEST_LOCAL_BYTES_PER_SECOND
    _deadline = time.monotonic() + allowed_seconds


def with_progress(chunks: Iterable[Chunk]) -> Iterator[Chunk]:
    """Yield the chunks of a file, and count each as progress."""
    size = 0
    note_progress()
    for chunk in chunks:
        note_progress(len(chunk))
        size += len(chunk)
        yield chunk
    note_progress(size)  # a written file is flushed next, and one that was read is verified


def has_stalled() -> bool:
    """Return whether the deadline has passed."""
    return time.monotonic() > _deadline
