"""Restricts a session to the process and thread that joined."""

from __future__ import annotations

import os
import threading

from ...common.errors import DilocoError


class Owner:
    """Remembers which process and thread joined the run, in order to reject calls from any other.

    os.fork(), which DataLoader workers use, copies a session into a different process. The copy has no network thread
    and must not be used, because it shares its sockets, tape and log with the original.
    """

    def __init__(self, what: str) -> None:
        """`what` names the session or observer in error messages."""
        self._what = what
        self._pid = os.getpid()
        self._thread = threading.current_thread()

    @property
    def here(self) -> bool:
        return os.getpid() == self._pid

    def check(self, call: str) -> None:
        """Raise DilocoError if `call` comes from a different process."""
        if not self.here:
            raise DilocoError(
                f"{self._what}: {call} in process {os.getpid()}, a fork of process {self._pid}, which joined; a "
                "session works only in the process that joined, so call it there, or join again after the fork"
            )

    def check_thread(self, call: str) -> None:
        """Raise DilocoError if `call` comes from a different thread."""
        if threading.current_thread() is not self._thread:
            raise DilocoError(
                f"{self._what}: {call} in thread {threading.current_thread().name}, but thread {self._thread.name} "
                "joined; join in the thread that trains"
            )
