"""Keeps the syncer's tensors within a memory budget by spilling the rest to mapped files.

The syncer never modifies a finished tensor, so each spill file is written only once (see `SpillFile`).

Like the memory pool, the budget belongs to the process. Nothing is spilled before `configure` is called.
"""

from __future__ import annotations

import math
import shutil
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from queue import SimpleQueue

import numpy as np
import torch
from torch import Tensor

from ...common import units
from ...common.errors import DilocoError, SettingError
from ...common.files import nearest_existing
from ...common.log import get_logger
from ...common.process.limits import is_memory_backed, raise_file_limit, usable_memory_bytes
from ...common.tensors.flat_vectors import bytes_of, new_vector
from ...common.tensors.fragments import Plan
from ...common.tensors.memory_pool import POOLED_BYTES
from ...common.tensors.spill_file import SpillFile

log = get_logger("syncer")

DEFAULT_SHARE = 0.75
"""Without --memory-gb, the syncer uses this share of the machine's or container's memory, and spills further tensors to
disk. The rest is left for the page cache.
"""
RESERVED_BYTES = 10**9
"""Bytes of the syncer's memory budget that are set aside for Python, PyTorch, socket queues and recent updates."""
MERGE_VECTORS = 6
"""Each running merge reserves working memory for this many f32 copies of the largest fragment."""
INCOMING_SHARE = 1 / 8
"""The share of the memory budget for deltas that are still arriving. Further ones are collected in files."""
RETRY_SECONDS = 0.5
WARN_SECONDS = 60.0


class SpillAborted(DilocoError):
    """The syncer was stopped while it waited for disk space."""


class _Budget:
    """Accounts for the tensors that stay in memory and for the merges in flight."""

    def __init__(self, directory: Path, limit_bytes: float, stopped: Callable[[], bool]) -> None:
        self.directory = directory
        self.limit_bytes = limit_bytes
        self.stopped = stopped
        self.changed = threading.Condition()
        self.merges = self.largest_bytes = self._resident_bytes = 0
        self._freed: SimpleQueue[int] = SimpleQueue()  # finalizers can run anywhere, so they must not take a lock
        self._can_spill: bool | None = None
        self.problem = ""

    def free_bytes(self, merges: int) -> float:
        while not self._freed.empty():
            self._resident_bytes -= self._freed.get()
        return self.limit_bytes - RESERVED_BYTES - merges * MERGE_VECTORS * self.largest_bytes - self._resident_bytes

    def admit(self, tensor: Tensor, *, is_delta: bool = False) -> bool:
        """Return whether `tensor` may stay in memory. If so, it counts against the budget until it is freed."""
        if tensor.nbytes < POOLED_BYTES:
            return True
        with self.changed:
            self.largest_bytes = max(self.largest_bytes, tensor.nbytes)
            room = self.free_bytes(max(1, self.merges))
            if is_delta:  # the state may fill the budget, so deltas may borrow one vector from the merge's share
                room += self.largest_bytes
            if tensor.nbytes > room and self._start_spilling():
                return False
            self._resident_bytes += tensor.nbytes
        weakref.finalize(tensor.untyped_storage(), self._freed.put, tensor.nbytes).atexit = False
        return True

    def _start_spilling(self) -> bool:
        if self._can_spill is None:
            self._can_spill = not is_memory_backed(self.directory)
            exceeds = f"the syncer's state exceeds its memory budget of {units.size(self.limit_bytes)} (--memory-gb)"
            if self._can_spill:
                raise_file_limit()  # each mapping holds a descriptor
                log.info("spilling", message=f"{exceeds}; the rest is kept in temporary files in {self.directory}")
            else:
                log.warning("cannot_spill", message=f"{exceeds}, but {_on_tmpfs(self.directory)}")
        return self._can_spill


_budget = _Budget(Path(), math.inf, lambda: False)


def configure(directory: Path, memory_gb: float = 0.0, stopped: Callable[[], bool] = lambda: False) -> None:
    """Set this process's memory budget.

    Args:
        directory: The folder for spill files.
        memory_gb: The budget, capped at the memory limit of the machine or container. 0 selects the default.
        stopped: Returns whether to stop waiting for disk space.

    """
    global _budget  # noqa: PLW0603 one for the process
    _budget = _Budget(directory, budget_bytes(memory_gb), stopped)


def budget_bytes(memory_gb: float) -> float:
    """Return the memory budget in bytes: --memory-gb capped at the usable memory, or DEFAULT_SHARE of that for 0."""
    limit = usable_memory_bytes()
    return min(memory_gb * 1e9, limit) if memory_gb else DEFAULT_SHARE * limit


def problem() -> str:
    """Return why a spill is waiting for the disk, or '' if none is."""
    return _budget.problem


def keep(tensor: Tensor) -> Tensor:
    """Return `tensor` if it fits in the budget, and otherwise a copy in a mapped file. Neither may be modified.

    Call this on every finished, long-lived tensor. A failed write is retried until it succeeds.

    Raises:
        SpillAborted: The syncer was stopped during the retries.

    """
    budget = _budget
    warn_at = 0.0
    while not budget.admit(tensor):
        try:
            tensor = _spilled(tensor, budget.directory)
            break
        except OSError as error:
            budget.problem = describe_failure(error)
        if budget.stopped():
            raise SpillAborted(budget.problem)
        if time.monotonic() >= warn_at:
            warn_at = time.monotonic() + WARN_SECONDS
            log.warning("spill_failed", message=f"{budget.problem}, and the syncer resumes automatically")
        time.sleep(RETRY_SECONDS)
    if warn_at:
        budget.problem = ""
        log.info("spill_recovered")
    return tensor


def keep_delta(tensor: Tensor) -> Tensor:
    """Return the delta, spilled to a file if it exceeds the budget. Never retries: on failure, it stays in memory."""
    if not _budget.admit(tensor, is_delta=True):
        with suppress(OSError):  # the next merge reports it, and no more rounds open until it is resolved
            return _spilled(tensor, _budget.directory)
    return tensor


def zeros(length: int) -> Tensor:
    """Return f32 zeros that take no memory while they are only read. Unlike torch, numpy leaves the pages untouched."""
    return torch.from_numpy(np.zeros(length, np.float32))


def _spilled(tensor: Tensor, directory: Path) -> Tensor:
    file = SpillFile(directory, tensor.nbytes)
    file.write(0, bytes_of(tensor))
    return file.map(tensor.dtype).view(tensor.shape)


def describe_failure(error: OSError) -> str:
    """Return the error message for a failed write to a spill file."""
    return f"the syncer cannot write its state to {_budget.directory}: {error.strerror}; free up space on that disk"


@contextmanager
def merging() -> Iterator[None]:
    """Wait until the memory budget has room for another merge, and reserve it. One merge may always run."""
    budget = _budget
    with budget.changed:
        budget.changed.wait_for(lambda: not budget.merges or budget.free_bytes(budget.merges + 1) >= 0)
        budget.merges += 1
    try:
        yield
    finally:
        with budget.changed:
            budget.merges -= 1
            budget.changed.notify_all()


class VectorWriter:
    """Builds an f32 vector from pieces in any order, in memory or directly in a spill file. Methods raise OSError."""

    def __init__(self, length: int) -> None:
        vector = new_vector(length)  # takes no memory until it is written
        self._target = vector if _budget.admit(vector) else SpillFile(_budget.directory, vector.nbytes)

    def write(self, offset_bytes: int, content: bytes | memoryview) -> None:
        if isinstance(self._target, Tensor):
            bytes_of(self._target)[offset_bytes : offset_bytes + len(content)] = content
        else:
            self._target.write(offset_bytes, memoryview(content))

    def finish(self) -> Tensor:
        """Return the vector, once every byte has been written."""
        if not isinstance(self._target, Tensor):
            self._target = self._target.map(torch.float32)
        return self._target


def file_for_payload(size: int, in_memory_bytes: int) -> SpillFile | None:
    """Return a file in which to collect an incoming payload, or None if it may be collected in memory.

    `in_memory_bytes` is the total size of the other incomplete payloads in memory. Raises OSError.
    """
    if not in_memory_bytes or in_memory_bytes + size <= INCOMING_SHARE * _budget.limit_bytes:
        return None
    raise_file_limit()
    return SpillFile(_budget.directory, size)


def check_capacity(plan: Plan, copies: int, directory: Path, memory_gb: float) -> None:
    """Raise SettingError if `copies` f32 copies of the model cannot be held and merged. Allocates nothing."""
    model = f"a model of {plan.parameters:,} parameters"
    limit = usable_memory_bytes()
    state = copies * 4 * sum(fragment.length for fragment in plan.fragments)
    needed = copies * 4 * plan.longest + plan.layout.static_bytes
    advice = "raise --fragments, or give its machine or container more memory"
    if is_tmpfs := is_memory_backed(directory):
        needed = needed + state
        advice = _on_tmpfs(directory)
    if needed > limit:
        raise SettingError(
            f"{model} needs at least {units.size(needed)} of memory, but the syncer is limited to "
            f"{units.size(limit)}; {advice}"
        )
    room = budget_bytes(memory_gb) - RESERVED_BYTES - MERGE_VECTORS * 4 * plan.longest
    if state > room and not is_tmpfs:
        spilled = state - max(0, room) + copies * 4 * plan.longest
        free = shutil.disk_usage(nearest_existing(directory)).free
        if spilled > free:
            raise SettingError(
                f"{model} does not fit in the syncer's memory and needs at least {units.size(spilled)} in "
                f"{directory}, which has {units.size(free)} free; choose a --dir on a larger disk"
            )


def _on_tmpfs(directory: Path) -> str:
    return f"{directory} is on a tmpfs, whose files take memory too, so choose a --dir on a disk"
