"""Background thread that appends to the write-ahead log, so that the syncer's loop never waits for the storage."""

from __future__ import annotations

import threading
from collections.abc import Callable
from queue import Empty, Queue, SimpleQueue

from ..protocol.write_ahead import Records
from .log import Log

RETRY_SECONDS = 0.05
MAX_RETRY_SECONDS = 1.0


class LogWriter:
    """Appends log entries in a thread, retrying while the storage fails. Calls `wake` when a result is ready."""

    def __init__(self, log: Log, wake: Callable[[], object]) -> None:
        self.error = ""
        """Why the latest attempt failed; '' if it succeeded."""
        self._log = log
        self._wake = wake
        self._entries: SimpleQueue[Records | None] = SimpleQueue()
        # Before Python 3.13, SimpleQueue.get() can block forever if its timeout expires before it starts to wait.
        self._results: Queue[int | Exception] = Queue()
        self._closed = threading.Event()
        self._waking = threading.Lock()
        # A daemon, because a write to a hung file system must not prevent the exit.
        threading.Thread(target=self._run, name="log", daemon=True).start()

    def submit(self, records: Records) -> None:
        self._entries.put(records)

    def result(self, wait_seconds: float = 0.0) -> int | None:
        """Return the submitted entry's number, or None if it is not durable yet. Raises Superseded after a takeover."""
        try:
            result = self._results.get(timeout=wait_seconds)
        except Empty:
            return None
        if isinstance(result, Exception):
            raise result
        return result

    def close(self) -> None:
        """Stop the writer thread. A write in flight may still succeed, and is then replayed like any other."""
        with self._waking:
            self._closed.set()
        self._entries.put(None)

    def _run(self) -> None:
        while (records := self._entries.get()) is not None:
            self._append(records)
            del records  # frees the payloads while this thread is idle
            with self._waking:
                if not self._closed.is_set():
                    self._wake()

    def _append(self, records: Records) -> None:
        pause = 0.0
        while not self._closed.wait(pause):
            try:
                result: int | Exception = self._log.append(records)
            except OSError as error:
                self.error = str(error) or type(error).__name__
                pause = min(MAX_RETRY_SECONDS, max(RETRY_SECONDS, 2 * pause))
                continue
            except Exception as error:  # noqa: BLE001 raised by `result`
                result = error
            self.error = ""
            self._results.put(result)
            return
