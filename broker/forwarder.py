"""Forwarder of one plane of the broker: a pair of sockets and the thread that copies messages between them."""

from __future__ import annotations

import contextlib
import threading
import time
from collections import Counter
from collections.abc import Callable

import zmq

from ..common.config import HEARTBEAT_SECONDS, MESSAGE_BYTES
from ..common.errors import Malformed
from ..common.log import get_logger
from ..common.net.messages import Plane, heartbeat_topic
from ..common.net.sockets import SUBSCRIBE, UNSUBSCRIBE, Socket, Waker
from .acl import DIAGNOSTIC, Subscriptions, topic_pattern
from .probes import ProbeResponder

log = get_logger("broker")

HEARTBEATS = heartbeat_topic()
RUNS_KEPT = 16
"""Number of runs whose newest heartbeat is kept. Each takes at most 1 MiB."""
BATCH = 256
"""Messages forwarded before the other sockets of the plane are polled again."""
DROPS_LOGGED_SECONDS = 1.0
"""Shortest time between two log lines about dropped messages."""
REOPEN_SECONDS = 5.0
"""How long reopening waits for file descriptors: libzmq closes the old sockets in a thread of its own."""

REPEAT_SECONDS = 0.05
"""Minimum interval between heartbeat replays, which reach all subscribers and not only the new one."""

OpenPair = Callable[[], tuple[Socket, Socket]]
"""A function that binds and returns a plane's two sockets: `source` for publishers, and `sink` for subscribers."""


class NewestHeartbeats:
    """The newest heartbeat of each run, replayed to new subscribers so that a join need not wait for the next one."""

    def __init__(self) -> None:
        self.wanted: set[bytes] = set()
        """Topic prefixes that clients have subscribed to since the last replay."""
        self._heartbeats: dict[bytes, tuple[float, bytes]] = {}
        self._repeated_at = 0.0

    def keep(self, topic: bytes, header: bytes, now: float) -> None:
        self._heartbeats.pop(topic, None)
        self._heartbeats[topic] = now, header
        if len(self._heartbeats) > RUNS_KEPT:
            del self._heartbeats[next(iter(self._heartbeats))]

    def due(self, now: float) -> list[tuple[bytes, bytes]]:
        """Return the (topic, header) pairs to replay now. Overdue heartbeats are skipped: their syncer may be dead."""
        if not self.wanted or now - self._repeated_at < REPEAT_SECONDS:
            return []
        prefixes = tuple(self.wanted)
        self.wanted = set()
        self._repeated_at = now
        return [
            (topic, header)
            for topic, (at, header) in self._heartbeats.items()
            if topic.startswith(prefixes) and now - at < 1.5 * HEARTBEAT_SECONDS
        ]


class Forwarder(threading.Thread):
    """Forwards the messages of one plane until `stop`. No message from a peer can crash it."""

    def __init__(self, plane: Plane, open_pair: OpenPair, on_failure: Callable[[], object]) -> None:
        super().__init__(name=f"broker-{plane.name.lower()}", daemon=True)
        self.plane = plane
        self.messages = 0
        self.bytes = 0
        self.dropped: Counter[str] = Counter()
        """Dropped messages, by reason."""
        self.offenders: Counter[str] = Counter()
        """Denied messages and subscriptions, by key; empty without keys."""
        self.subscriptions = Subscriptions()
        self.was_used = False
        """Whether a subscription or message, other than for a ping, has arrived since the last call of `in_use`."""
        self.has_served = False
        """Whether any message other than a ping has ever been forwarded."""
        self.failure: BaseException | None = None
        self._open_pair = open_pair
        self._on_failure = on_failure
        self._source, self._sink = open_pair()
        self._topic = topic_pattern(plane)
        self._waker = Waker()
        self._heartbeats = NewestHeartbeats()
        self._probes = ProbeResponder()
        self._stopping = self._reopening = False
        self._logged_at = 0.0
        self._logged = 0

    def stop(self) -> None:
        self._stopping = True
        self._waker.wake()

    def reopen(self) -> None:
        """Close both sockets with all their connections, and listen again."""
        self._reopening = True
        self._waker.wake()

    def close(self) -> None:
        """Close the sockets of a forwarder that was never started."""
        self._source.close(0)
        self._sink.close(0)
        self._waker.close()

    def in_use(self) -> bool:
        """Return whether a client is subscribed, or has been active since the last call. Pings do not count."""
        was_used, self.was_used = self.was_used, False
        return was_used or self.subscriptions.non_ping_prefixes > 0

    def run(self) -> None:
        try:
            while not self._stopping:
                self._source.send(SUBSCRIBE)
                self._loop()
                if self._reopening:
                    self._reopen()
        except BaseException as failure:  # stop the broker, which must not appear healthy with only one plane
            self.failure = failure
            log.exception("plane_failed", plane=self.plane.name.lower())
            self._on_failure()
        finally:
            self._source.close()
            self._sink.close()
            self._waker.close()

    def _loop(self) -> None:
        poller = zmq.Poller()
        for socket in (self._source, self._sink, self._waker.socket):
            poller.register(socket, zmq.POLLIN)
        while not (self._stopping or self._reopening):
            ready = dict(poller.poll(int(1000 * (REPEAT_SECONDS if self._heartbeats.wanted else 1))))
            if self._waker.fileno() in ready:
                self._waker.clear()
            if self._sink in ready:
                self._take_subscriptions()
            if self._source in ready:
                self._forward_some()
            for topic, header in self._heartbeats.due(time.monotonic()):
                self._forward(topic, header, None)
            self._log_drops()

    def _reopen(self) -> None:
        self._reopening = False
        self._waker.clear()  # after the line above, so that a request in between is not lost
        self._source.close(0)
        self._sink.close(0)
        self.subscriptions = Subscriptions()
        deadline = time.monotonic() + REOPEN_SECONDS
        while not self._stopping:
            try:
                self._source, self._sink = self._open_pair()
                return
            except zmq.ZMQError:  # no file descriptor is left
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.01)

    def _take_subscriptions(self) -> None:
        with contextlib.suppress(zmq.Again):  # no more are waiting
            for _ in range(BATCH):
                frame = self._sink.recv(zmq.NOBLOCK)
                if frame[:1] == SUBSCRIBE:
                    self.subscriptions.live[frame[1:]] = 1  # libzmq reports only the last unsubscription
                    self._heartbeats.wanted.add(frame[1:])
                    self.was_used = self.was_used or not DIAGNOSTIC.match(frame, 1)
                elif frame[:1] == UNSUBSCRIBE:
                    self.subscriptions.cancel(frame[1:])

    def _forward_some(self) -> None:
        """Forward up to BATCH waiting messages. This hot path runs thousands of times per second."""
        receive = self._source.recv
        with contextlib.suppress(zmq.Again):  # no more are waiting
            for _ in range(BATCH):
                first = receive(zmq.NOBLOCK, copy=False)
                second = receive(zmq.NOBLOCK, copy=False) if first.more else None
                payload = receive(zmq.NOBLOCK, copy=False) if second is not None and second.more else None
                if second is None or (payload is not None and payload.more):
                    self._drop("frames", first)
                    continue
                topic = first.bytes
                header = second.bytes
                size = len(topic) + len(header) + (0 if payload is None else len(payload))
                reason = "size" if size > MESSAGE_BYTES else self._refusal(first, topic, header)
                if reason:
                    self._drop(reason, first)
                    continue
                is_probe = self.plane is Plane.BULK and payload and DIAGNOSTIC.match(topic)
                if is_probe:
                    self._answer_probe(first, header)
                    continue
                self.messages += 1
                self.bytes += size
                self._forward(topic, header, payload)
                if topic.startswith(HEARTBEATS):
                    self._heartbeats.keep(topic, header, time.monotonic())
                if not (self.was_used and self.has_served) and not DIAGNOSTIC.match(topic):
                    self.was_used = self.has_served = True

    def _answer_probe(self, first: zmq.Frame, header: bytes) -> None:
        try:
            self._sink.send_multipart(self._probes.answer(first.bytes, header, time.monotonic()))
        except Malformed as error:
            self._drop(error.reason, first)

    def _forward(self, topic: bytes, header: bytes, payload: zmq.Frame | None) -> None:
        send = self._sink.send  # send_multipart takes three times as long
        send(topic, zmq.SNDMORE)
        if payload is None:
            send(header)
        else:
            send(header, zmq.SNDMORE)
            send(payload, copy=False)

    def _refusal(self, _first: zmq.Frame, topic: bytes, _header: bytes) -> str:
        """Return a short label for why the message must be dropped, or "" if it may be forwarded."""
        return "" if self._topic.fullmatch(topic) else "topic"

    def _drop(self, reason: str, _first: zmq.Frame) -> None:
        """Drop the message that begins with the frame `_first`, with its remaining frames."""
        while self._source.getsockopt(zmq.RCVMORE):
            self._source.recv(zmq.NOBLOCK, copy=False)
        self.dropped[reason] += 1

    def _log_drops(self) -> None:
        total = self.dropped.total()
        now = time.monotonic()
        if total > self._logged and now - self._logged_at >= DROPS_LOGGED_SECONDS:
            self._logged_at = now
            self._logged = total
            keys = {"keys": dict(self.offenders)} if self.offenders else {}
            log.warning("messages_dropped", plane=self.plane.name.lower(), **self.dropped, **keys)
