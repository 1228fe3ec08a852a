"""Merges in threads of their own, so that the syncer's loop answers its peers meanwhile."""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple

from ..common.errors import MergeFailed
from ..common.system_limits import usable_cores
from .fragment_store import FragmentStore
from .global_model import MergeResult
from .round_events import ClosedRound


class WorkerResult(NamedTuple):
    closed: ClosedRound
    result: MergeResult | MergeFailed
    seconds: float


class MergeWorkers:
    """Threads that compute merges; the results do not depend on their number."""

    def __init__(self, threads: int, wake: Callable[[], object]) -> None:
        """threads: their maximum number; 0 = one for each core. `wake` is called, in one of them, after each merge."""
        self._wake = wake
        self._threads = ThreadPoolExecutor(threads or usable_cores(), "merges")
        self._in_flight: list[Future[WorkerResult]] = []

    def start(self, store: FragmentStore, closed: ClosedRound) -> None:
        future = self._threads.submit(_compute, store, closed)
        self._in_flight.append(future)
        future.add_done_callback(lambda _: self._wake())

    def finished(self) -> list[WorkerResult]:
        """The merges that were finished since the last call. Raises whatever a merge has raised but MergeFailed."""
        done = [future for future in self._in_flight if future.done()]
        self._in_flight = [future for future in self._in_flight if future not in done]
        return [future.result() for future in done if not future.cancelled()]

    def close(self) -> None:
        """Wait for the merges under way; those that have not begun are dropped."""
        self._threads.shutdown(cancel_futures=True)


def _compute(store: FragmentStore, closed: ClosedRound) -> WorkerResult:
    began = time.perf_counter()
    try:
        result: MergeResult | MergeFailed = store.merge(closed)
    except MergeFailed as failed:
        result = failed.with_traceback(None)  # whose frame would hold it, and the deltas
    return WorkerResult(closed, result, time.perf_counter() - began)
