"""Receives the dataset archive that a run shares, by requesting each of its chunks (see transfer.py). No I/O."""

from __future__ import annotations

import math
from collections import deque
from itertools import islice

from ...common.net.messages import DATA_CHUNK_BYTES, FETCH_WINDOW, DataChunk
from ...common.net.transfer import Assembly, Fetcher
from .transfers import TransferLog

QUEUE_SECONDS = 0.1
"""The delay that the download may add to the run's messages on a shared link."""
MAX_WINDOW_CHUNKS = 128
"""Maximum number of chunks in flight: half of the broker's queue. At a round trip of 0.1 s, it allows 40 MB/s."""


class DataReceiver:
    """Decides which chunks of an archive of `size` bytes to request, and assembles them.

    As many chunks are in flight as have arrived within the shortest round trip plus QUEUE_SECONDS. The window thus
    grows until the link is full, and then keeps only a short queue. For example, at 20 chunks per second and a round
    trip of 0.2 s, six chunks are in flight, of which two are queued.
    """

    def __init__(self, size: int, now: float) -> None:
        self.assembly = Assembly(size, DATA_CHUNK_BYTES)
        self.progress_at = now
        self._fetcher = Fetcher()
        self._requested_at: dict[int, float] = {}
        self._arrivals: deque[float] = deque(maxlen=MAX_WINDOW_CHUNKS)
        self._round_trip_seconds = math.inf
        self._is_subscribed = False
        self._log = TransferLog("downloading")
        self._log.update(size, now)

    def note_marker(self, now: float) -> None:
        """Record a heartbeat that was queued behind the chunks. Earlier chunks that are still missing are thus lost."""
        self._is_subscribed = True
        self._fetcher.drained_at = now

    def receive(self, message: DataChunk, now: float) -> None:
        """Add a chunk. Raises Malformed if it belongs to an archive of a different size."""
        if message.chunk in self.assembly.missing:
            self.progress_at = now
        self.assembly.add(message)
        if (requested_at := self._requested_at.pop(message.chunk, None)) is not None:
            self._fetcher.link.record_arrival(len(message.payload), requested_at, now)
            self._fetcher.note_answer(len(message.payload), requested_at, now)
            self._round_trip_seconds = min(self._round_trip_seconds, now - requested_at)
            self._arrivals.append(now)
        self._log.update(len(self.assembly.missing) * DATA_CHUNK_BYTES, now)

    def next_request(self, now: float) -> tuple[int, ...]:
        """Return the chunks to request now, if any."""
        if not self._is_subscribed:
            return ()
        if self._requested_at:
            lost_before = self._fetcher.lost_before(min(self._requested_at.values()), self._in_flight_bytes, now)
            self._requested_at = {chunk: at for chunk, at in self._requested_at.items() if at >= lost_before}
        window = max(1, sum(now - at < self._round_trip_seconds + QUEUE_SECONDS for at in self._arrivals))
        room = window - len(self._requested_at)
        if room < min(FETCH_WINDOW, max(1, window // 4)):  # batch, since the broker limits a key's control messages
            return ()
        unrequested = (chunk for chunk in self.assembly.missing if chunk not in self._requested_at)
        chunks = tuple(islice(unrequested, min(room, FETCH_WINDOW)))
        self._fetcher.note_request(self._in_flight_bytes, now)
        self._requested_at |= dict.fromkeys(chunks, now)
        return chunks

    @property
    def _in_flight_bytes(self) -> int:
        return len(self._requested_at) * DATA_CHUNK_BYTES
