"""Receives the run's heartbeats while a syncer is starting or waiting as a spare, and discards all other messages."""

from __future__ import annotations

import time
from collections import deque
from typing import Any

from ..common.config import HEARTBEAT_SECONDS, SILENT_HEARTBEATS
from ..common.log import Silence
from ..common.net.messages import LearnerHeartbeat, SyncerHeartbeat
from .transport import Transport

RECENT_SECONDS = SILENT_HEARTBEATS * HEARTBEAT_SECONDS
ABSENT_SECONDS = 5.0
"""Delay before the first warning about an absent broker. The delay doubles after each warning."""
MAX_TERM = 2**32
"""Heartbeats with a higher term are ignored as forged. Taking over above them could exhaust the valid terms."""

Heartbeat = LearnerHeartbeat | SyncerHeartbeat


class Listener:
    """Collects heartbeats during startup, to detect other syncers and learners that are ahead of the storage.

    It has no thread: between calls of `listen`, the sockets queue messages.
    """

    def __init__(self, transport: Transport, log: Any) -> None:
        self._transport = transport
        self._log = log
        self.term = 0
        """The highest term seen in a syncer heartbeat, including a dead syncer's, which the broker repeats."""
        self._recent: deque[tuple[float, Heartbeat]] = deque()
        self._is_connected = False
        self._changed_at = time.monotonic()
        self._silence = Silence(ABSENT_SECONDS)

    @property
    def connected_seconds(self) -> float:
        return time.monotonic() - self._changed_at if self._is_connected else 0.0

    def listen(self, seconds: float) -> bool:
        """Read the queued messages and those of the next `seconds`. Returns whether the broker is connected."""
        deadline = time.monotonic() + seconds
        while True:
            self._transport.wait(min(0.1, deadline - time.monotonic()))
            now = time.monotonic()
            self._note_connection(now)
            for message in self._transport.receive():
                if isinstance(message, SyncerHeartbeat) and message.term <= MAX_TERM:
                    self.term = max(self.term, message.term)
                is_keep_alive = isinstance(message, SyncerHeartbeat) and message.is_busy
                if isinstance(message, Heartbeat) and not is_keep_alive:
                    self._recent.append((now, message))
            while self._recent and now - self._recent[0][0] > RECENT_SECONDS:
                self._recent.popleft()
            if now >= deadline:
                return self._is_connected

    def take_heartbeats(self, seconds: float) -> list[Heartbeat]:
        """Listen for `seconds`, and return the recent heartbeats that have not been taken yet."""
        self.listen(seconds)
        recent, self._recent = self._recent, deque()
        return [heartbeat for _, heartbeat in recent]

    def _note_connection(self, now: float) -> None:
        if self._transport.is_connected != self._is_connected:
            self._is_connected = self._transport.is_connected
            self._changed_at = now
            self._silence.end()
        if not self._is_connected and self._silence.report_due(now - self._changed_at):
            kind, message = self._transport.problem
            self._log.warning(kind, message=message, seconds=round(now - self._changed_at))
