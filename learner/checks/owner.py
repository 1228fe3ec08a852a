"""Owner of a session: the process and the thread that joined, and the errors of calls from any other."""

from __future__ import annotations

import os
import threading

from ...common.errors import DilocoError


class Owner:
    """The process and the thread that joined. os.fork(), as for a DataLoader's workers, copies a session into another
    process. There its network thread does not run, and the copy must not act: sockets, journal and log are shared with
    the original.
    """

    def __init__(self, what: str) -> None:
        """what: the member that joined, for the error."""
        self._what, self._pid, self._thread = what, os.getpid(), threading.current_thread()

    @property
    def here(self) -> bool:
        return os.getpid() == self._pid

    def check(self, call: str) -> None:
        """Raise DilocoError if `call` is made in another process."""
        if not self.here:
            raise DilocoError(
                f"{self._what}: {call} in process {os.getpid()}, a fork of process {self._pid}, which joined; only "
                "that process takes part. Call it there, or join again after the fork"
            )

    def check_thread(self, call: str) -> None:
        """Raise DilocoError if `call` is made in another thread."""
        if threading.current_thread() is not self._thread:
            raise DilocoError(
                f"{self._what}: {call} in thread {threading.current_thread().name}, but thread {self._thread.name} "
                "joined; join in the thread that trains"
            )
