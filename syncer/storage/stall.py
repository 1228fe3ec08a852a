"""Tells slow work on the whole model from work that has stalled.

Reading or writing a model can take hours, so it has no fixed timeout. Each piece of progress postpones a deadline
instead. Each operation has its own, and the syncer watches the deadline of the operation that it is waiting for.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Iterator, Sized
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TypeVar

from ...common.config import SLOWEST_LOCAL_BYTES_PER_SECOND

STALL_SECONDS = 300.0
"""Work has stalled after this long without progress."""
Chunk = TypeVar("Chunk", bound=Sized)


class Deadline:
    """The time by which an operation must make progress. One thread runs the operation, and any thread may watch."""

    def __init__(self, pending_bytes: int = 0) -> None:
        self._expires_at = -math.inf
        self.postpone(pending_bytes)

    def has_passed(self) -> bool:
        return time.monotonic() > self._expires_at

    def postpone(self, pending_bytes: int = 0) -> None:
        """Record progress, with extra time for `pending_bytes` that are processed in one blocking call."""
        allowed_seconds = STALL_SECONDS + pending_bytes / SLOWEST_LOCAL_BYTES_PER_SECOND
        # That call may still be ahead, so a small piece of progress must not take its time away.
        self._expires_at = max(self._expires_at, time.monotonic() + allowed_seconds)


_current: ContextVar[Deadline | None] = ContextVar("deadline", default=None)


class Watchdog:
    """Watches a thread that runs one operation at a time. An idle thread never counts as stalled."""

    def __init__(self) -> None:
        self._deadline: Deadline | None = None

    @contextmanager
    def operation(self, pending_bytes: int = 0) -> Iterator[None]:
        """Give the `with` block a new deadline, which only the calling thread's progress postpones."""
        self._deadline = Deadline(pending_bytes)
        token = _current.set(self._deadline)
        try:
            yield
        finally:
            _current.reset(token)
            self._deadline = None

    def has_stalled(self) -> bool:
        deadline = self._deadline
        return deadline is not None and deadline.has_passed()


def note_progress(pending_bytes: int = 0) -> None:
    """Postpone the deadline of this thread's operation, if it has one. See `Deadline.postpone`."""
    if (deadline := _current.get()) is not None:
        deadline.postpone(pending_bytes)


def with_progress(chunks: Iterable[Chunk]) -> Iterator[Chunk]:
    """Yield the chunks of a file, and count each as progress of the caller's operation."""
    deadline = _current.get() or Deadline()  # looked up now, because a storage client may iterate in its own thread

    def counted() -> Iterator[Chunk]:
        size = 0
        for chunk in chunks:
            deadline.postpone(len(chunk))
            size += len(chunk)
            yield chunk
        deadline.postpone(size)  # a written file is flushed next, and one that was read is verified

    deadline.postpone()
    return counted()
