"""Reliable transfer of large payloads over PUB/SUB, in both directions. No I/O.

The sender publishes every chunk once, as fast as its socket accepts them. The broker drops what does not fit into a
queue, and a broken connection drops whatever was in flight, but the bulk plane never reorders. So the sender also
publishes small markers on that plane: a chunk that was sent before a marker, and is missing when the marker arrives, is
lost rather than queued. The receiver requests the lost chunks, and nothing else is ever sent twice.

    direction   payloads                          marker                           request for lost chunks
    up          deltas, last deltas, version 0    an empty chunk after the last    Receipt
    down        updates, keyframes                the syncer's bulk heartbeat      Fetch

Keyframes are not broadcast. The receiver treats all of their chunks as missing, and requests them.

An upload has one receiver, so its `Sender` keeps it until a Receipt *settles* it: reports that no chunks are needed.
An update has many, so the syncer keeps no state for them, and each receiver's `Fetcher` paces and repeats its requests.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Hashable, Sequence
from dataclasses import dataclass, field, replace
from itertools import count

from ..config import CHUNK_BYTES
from ..errors import Malformed
from ..tensors.memory_pool import new_memory
from .frames import byte_range, chunk_count
from .link_estimate import LinkEstimate
from .messages import RECEIPT_CHUNKS, Chunked, Receipt, Upload

MARKER_SECONDS = 1.0
"""Interval at which a sent upload asks the syncer again for its Receipt. These messages are too small for backoff."""
RETRY_SECONDS = 1.0
"""Minimum time after a request before its chunks count as lost and are requested again."""
MAX_BACKOFF = 16.0
"""Maximum factor by which repeated timeouts lengthen the next one."""
WINDOW_SECONDS = 1.0
"""Size of the download window, in seconds at the link's rate. It bounds how long requested chunks delay an update."""
MAX_WINDOW_BYTES = 64 * CHUNK_BYTES
"""Maximum requested bytes in flight: a quarter of the queues in the broker and in the learner's socket."""
SLACK = 3.0
"""A request times out after this multiple of its expected transfer time, because updates share the link."""
FIRST_RATE = 300_000
SLOWEST_RATE = 100_000
"""Download rates for computing timeouts, in bytes per second. FIRST_RATE is assumed until a chunk has arrived.
SLOWEST_RATE is the floor of later estimates, because small chunks measure a path's latency, not its bandwidth."""


# --- both directions -------------------------------------------------------------------------------------------------
class Assembly:
    """Reassembles a payload of known size from chunks in any order. Memory is allocated at the first chunk."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.missing = set(range(chunk_count(size)))
        self._payload = memoryview(b"")

    def add(self, message: Chunked) -> bool:
        """Add a chunk, ignoring repeats, and return whether all have arrived. Raise Malformed for a wrong size."""
        if message.size != self.size:
            raise Malformed("size", f"{message.size} bytes instead of {self.size}")
        if message.chunk in self.missing:
            self._store(message)
            self.missing.discard(message.chunk)
        return not self.missing

    def _store(self, message: Chunked) -> None:
        self._payload = self._payload or new_memory(self.size)
        self._payload[byte_range(message.chunk)] = message.payload

    def clear_missing(self) -> None:
        """Set the bytes of all missing chunks to 0; before that they are arbitrary."""
        for chunk in self.missing:
            part = self._payload[byte_range(chunk)]
            part[:] = bytes(len(part))

    @property
    def payload(self) -> memoryview:
        """The whole payload; its missing chunks hold arbitrary bytes."""
        return self._payload


# --- uploads ---------------------------------------------------------------------------------------------------------
@dataclass
class _Outgoing:
    """An upload that is queued, or has been sent and awaits the syncer's Receipt."""

    number: int
    """ID of this transmission, which the Receipt echoes. A retransmission gets a new ID."""
    encode: Callable[[], Sequence[Upload]]
    size: int
    on_settled: Callable[[str], object]
    missing: Collection[int] | None = None
    """Indices of the lost chunks to resend; None in the first transmission, which sends all chunks."""
    marker: Upload | None = None
    """The empty message that follows the chunks and asks for a Receipt; None until the payload has been encoded."""
    queue: deque[Upload] = field(default_factory=deque)
    marker_due: float = -math.inf

    def begin_pass(self) -> Upload:
        """Call `encode`, queue the chunks that need to be sent, and return the end marker that follows them."""
        chunks = [replace(chunk, upload=self.number) for chunk in self.encode()]
        self.queue.extend(chunk for chunk in chunks if self.missing is None or chunk.chunk in self.missing)
        return replace(chunks[0], chunk=chunks[0].chunks, crc=0, payload=b"")


class Sender:
    """Uploads payloads one after the other, and resends lost chunks until the syncer acknowledges each payload."""

    def __init__(self) -> None:
        self._uploads: dict[Hashable, _Outgoing] = {}
        """The unacknowledged uploads by key, in the order in which they are sent."""
        self._numbers = count(1)

    def __contains__(self, key: Hashable) -> bool:
        return key in self._uploads

    @property
    def busy(self) -> bool:
        """Whether messages are waiting to be sent."""
        return any(upload.queue or upload.marker is None for upload in self._uploads.values())

    @property
    def queued_bytes(self) -> int:
        uploads = self._uploads.values()
        unencoded = sum(upload.size for upload in uploads if upload.marker is None)
        return unencoded + sum(len(chunk.payload) for upload in uploads for chunk in upload.queue)

    def add(
        self,
        key: Hashable,
        encode: Callable[[], Sequence[Upload]],
        *,
        size: int = 0,
        on_settled: Callable[[str], object] = lambda _: None,
    ) -> None:
        """Queue a payload, unless an upload with the same `key` is still in progress.

        Args:
            key: The caller's name for the payload.
            encode: Returns all of its chunks, always with the same bytes. `peek` calls it on the network thread when
                their turn comes, and again if some are lost, so a whole model can be queued without being copied.
            size: Its size in bytes, if known, for `queued_bytes`.
            on_settled: Called when a Receipt ends the upload, with the reason if it was discarded, or else "".
        """
        if key not in self._uploads:
            self._uploads[key] = _Outgoing(next(self._numbers), encode, size, on_settled)

    def discard(self, key: Hashable) -> None:
        self._uploads.pop(key, None)

    def clear(self) -> None:
        self._uploads.clear()

    def peek(self, now: float) -> Upload | None:
        """Return the message to send next, if any. Call `sent` once the socket has accepted it.

        This may run an upload's `encode` callback on the calling thread, which is the network thread. For version 0 and
        for last deltas, that callback reads the user's model. This is safe only because the training thread is blocked
        at those times, while it joins or leaves the run.
        """
        for upload in self._uploads.values():
            if upload.marker is None:
                upload.marker = upload.begin_pass()
            if not upload.queue and now >= upload.marker_due:
                upload.queue.append(upload.marker)
            if upload.queue:
                return upload.queue[0]
        return None

    def sent(self, message: Upload, now: float) -> None:
        """Remove the message that `peek` returned from the queue, now that the socket has accepted it."""
        upload = next(each for each in self._uploads.values() if each.number == message.upload)
        upload.queue.popleft()
        upload.marker_due = now + MARKER_SECONDS

    def receive(self, receipt: Receipt) -> None:
        """Handle a Receipt: queue the chunks that it lists as missing, or finish the upload if there are none."""
        key = next((key for key, each in self._uploads.items() if each.number == receipt.upload), None)
        if key is None:
            return
        upload = self._uploads.pop(key)
        if not receipt.missing:
            upload.on_settled(receipt.reason)
            return
        # A retransmission gets a new number. An uplink with a queue of 5 s holds five markers, and all five Receipts
        # list the same chunks. Only the first Receipt matches an upload's number, so the chunks are resent once.
        size = min(upload.size, len(receipt.missing) * CHUNK_BYTES)
        missing = frozenset(receipt.missing)
        self._uploads[key] = _Outgoing(next(self._numbers), upload.encode, size, upload.on_settled, missing)


def receipt_for(message: Upload, missing: Collection[int] = (), reason: str = "") -> Receipt:
    """Return the Receipt for `message`, which requests the `missing` chunks or, without any, ends the upload."""
    return Receipt(
        run=message.run,
        name=message.name,
        incarnation=message.incarnation,
        term=message.term,
        upload=message.upload,
        missing=tuple(sorted(missing)[:RECEIPT_CHUNKS]),
        reason=reason,
    )


# --- downloads -------------------------------------------------------------------------------------------------------
class Fetcher:
    """Paces a learner's downloads: limits the requested bytes in flight, and decides when chunks count as lost.

    The syncer answers requests in turns, so a heartbeat can overtake an answer, and a request also needs a timeout.
    It follows the link's rate, because repeated requests would fill a slow link with copies.
    """

    def __init__(self) -> None:
        self.link = LinkEstimate()
        self.clock_offset: float | None = None
        """The syncer's clock minus ours, less the latency; None if unknown. Without queueing, a broadcast that is sent
        at the syncer's time t arrives at our time t - `clock_offset`."""
        self.drained_at = math.inf
        """The local time up to which the download queue has drained: chunks expected earlier have arrived or are lost.
        The syncer's heartbeats show this, because they wait in the same queue."""
        self._fetched_bytes = 0
        self._answered_request_at = -math.inf
        """Time of the newest request that was answered."""
        self._quiet_since = 0.0
        """When a requested chunk last arrived, or when the first chunk in flight was requested."""
        self._backoff = 1.0

    def room(self, in_flight: int) -> int:
        """Return how many bytes may be requested in addition to those `in_flight`."""
        if self._fetched_bytes < CHUNK_BYTES:  # less than this may pass in a burst, whatever the link's rate
            return CHUNK_BYTES - in_flight
        seconds = WINDOW_SECONDS + 3 * self.link.round_trip_seconds  # so that the window grows to fill a long path
        return int(min(MAX_WINDOW_BYTES, self._rate * seconds)) - in_flight

    def note_request(self, in_flight: int, now: float) -> None:
        """Record a request that is made while `in_flight` bytes are outstanding."""
        if not in_flight:
            self._quiet_since = now

    def note_answer(self, size: int, requested_at: float, now: float) -> None:
        """Record that a requested chunk of `size` bytes has arrived."""
        self._fetched_bytes += size
        self._answered_request_at = max(self._answered_request_at, requested_at)
        self._quiet_since = now
        self._backoff = 1.0

    def lost_before(self, oldest_request_at: float, in_flight: int, now: float) -> float:
        """Return the time before which unanswered requests count as lost. Each timeout doubles the next one.

        With a round trip of 0.2 s and 2 MB in flight at 1 MB/s, a request made at 10 s is lost once a heartbeat that
        was due after 11.2 s has arrived, and either nothing requested has arrived for 6.2 s or a request made after
        11 s has been answered.
        """
        round_trip = self.link.round_trip_seconds
        passed_by_marker = self.drained_at - round_trip - RETRY_SECONDS
        if oldest_request_at >= passed_by_marker:
            return passed_by_marker
        expected_seconds = SLACK * in_flight / self._rate if self._fetched_bytes else in_flight / FIRST_RATE
        if now - self._quiet_since >= round_trip + max(RETRY_SECONDS, expected_seconds) * self._backoff:
            self._backoff = min(MAX_BACKOFF, 2 * self._backoff)
            return passed_by_marker
        passed_by_answer = self._answered_request_at - RETRY_SECONDS  # the syncer answers each learner in order
        return min(passed_by_marker, passed_by_answer)

    @property
    def _rate(self) -> float:
        return max(SLOWEST_RATE, self.link.bytes_per_second)
