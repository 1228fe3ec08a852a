"""Reads updates back from the log for learners that are behind, without blocking the syncer's loop."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from queue import SimpleQueue

from ...common.errors import DilocoError, Malformed
from ...common.log import get_logger
from ...common.net.messages import Update
from ..protocol.write_ahead import decode_entry
from .log import Log

logger = get_logger("syncer")

Loaded = tuple[int, list[tuple[Update, memoryview]]]
"""A log entry's number and its updates. The list is empty if the entry could not be read."""


class LogReader:
    """Reads each entry in a background thread, and calls `wake` when it is done."""

    def __init__(self, log: Log, wake: Callable[[], object]) -> None:
        self._log = log
        self._wake = wake
        self._results: SimpleQueue[Loaded] = SimpleQueue()

    def start(self, entry: int) -> None:
        # A daemon, because a read from a hung file system must not prevent the exit.
        threading.Thread(target=self._read, args=(entry,), name="log-reader", daemon=True).start()

    def finished(self) -> Iterator[Loaded]:
        while not self._results.empty():
            yield self._results.get()

    def _read(self, entry: int) -> None:
        updates: list[tuple[Update, memoryview]] = []
        try:
            # Copies, so that one cached update does not keep the whole entry in memory.
            _, updates = decode_entry([bytes(record) for record in self._log.entry(entry).records])
        except FileNotFoundError:
            logger.info("log_entry_truncated", entry=entry)
        except (OSError, DilocoError, Malformed) as error:
            logger.warning("log_entry_unreadable", entry=entry, message=f"sending a keyframe instead: {error}")
        finally:
            self._results.put((entry, updates))
            self._wake()
