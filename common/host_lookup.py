"""Resolution of the broker's host name, watched beside libzmq, which resolves the name at each connection attempt but
does not report a failure. A resolver may take many seconds, so it runs in a thread of its own.
"""

from __future__ import annotations

import contextlib
import math
import socket as network
import threading
import time

LOOKUP_INTERVAL_SECONDS = 2.0
"""Time from one resolution to the next while the connection is down."""
SLOW_SECONDS = 4.0
"""A resolver that takes longer is reported."""
FIRST_SECONDS = 0.5
"""Longest time that a new connection waits for the resolution of its host name before it connects anyway."""


class HostWatch:
    """The host of one connection's endpoint, whose name is resolved again and again while the connection is down."""

    def __init__(self, host: str) -> None:
        """Waits at most FIRST_SECONDS for the first resolution."""
        self.family: network.AddressFamily | None = None
        """IPv4 if the host has such an address, else IPv6; None before the first successful resolution."""
        self.unresolved = ""
        """Why the name cannot be resolved, in a sentence; "" if it can, or the connection is up."""
        self._host = host
        self._thread = threading.Thread()
        self._started_at = -math.inf
        self.look(connected=False, now=time.monotonic())
        if self._thread.is_alive():
            self._thread.join(FIRST_SECONDS)

    def look(self, *, connected: bool, now: float) -> None:
        """Update `family` and `unresolved`. To be called often; never blocks."""
        if connected:
            self.unresolved = ""
        elif self._thread.is_alive():
            if now - self._started_at >= SLOW_SECONDS:
                self.unresolved = f"host name {self._host} cannot be resolved: no name server answers"
        elif now - self._started_at >= LOOKUP_INTERVAL_SECONDS:
            thread = threading.Thread(target=self._resolve, name="diloco-lookup", daemon=True)
            with contextlib.suppress(RuntimeError):  # the limit of threads: a later call tries again
                thread.start()
                self._thread, self._started_at = thread, now

    def _resolve(self) -> None:
        errors = []
        for family in (network.AF_INET, network.AF_INET6):
            try:
                network.getaddrinfo(self._host, None, family, network.SOCK_STREAM)
            except (OSError, UnicodeError) as wrong:
                errors.append(getattr(wrong, "strerror", None) or wrong)
            else:
                self.family, self.unresolved = family, ""
                return
        self.unresolved = f"host name {self._host} cannot be resolved ({errors[0]}); is it spelled right?"
