"""The syncer's transport: four sockets behind one interface that prioritizes control messages."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import zmq

from ..common.errors import Malformed
from ..common.net import sockets
from ..common.net.auth_keys import held_key
from ..common.net.messages import (
    Delta,
    Fetch,
    Goodbye,
    Hello,
    LearnerHeartbeat,
    Message,
    Metrics,
    Plane,
    Seed,
    Stop,
    heartbeat_topic,
    prefix,
)
from ..common.redaction import KeySource

QUEUE_MESSAGES = {Plane.CONTROL: sockets.CONTROL_MESSAGES, Plane.BULK: 256}
"""How many incoming messages ZeroMQ queues on the control and on the bulk socket. A bulk message has up to 1 MiB."""
SEND_MESSAGES = {Plane.CONTROL: sockets.CONTROL_MESSAGES, Plane.BULK: 64}
"""How many outgoing messages ZeroMQ queues per socket. The bulk limit is low, as updates wait behind fetched chunks."""
CONTROL_SECONDS = 0.2
"""Time limit for control messages per loop iteration, so that a flood cannot delay rounds and heartbeats."""
BULK_BATCH_MESSAGES = 64
"""At most this many bulk (payload) messages are read in a row, so that they cannot delay control messages."""
OUTBOX_MESSAGES = 4096
"""Maximum number of bulk messages queued under backpressure. The oldest are dropped, and learners fetch them."""
RETRY_SECONDS = 0.005
"""Interval of retries while a socket is full (ZeroMQ has no event for it)."""


class Transport:
    """The syncer's connection to the broker. Only one thread may use it, except for `wake`."""

    def __init__(
        self, broker: str, run: str, on_malformed: Callable[[bytes, Malformed], Any], key: KeySource | None = None
    ) -> None:
        """Connect to `broker` and subscribe to the messages of `run`. `key` is needed if the broker requires keys."""
        address = sockets.Address.parse(broker)
        held = held_key(key, "syncer")
        sockets.check_sockets(f"the syncer of run {run}", 4, threads=3, zero_copy=True)
        self.on_malformed = on_malformed
        """Called with the topic of a message that is malformed, and the error."""
        self._broker = broker
        self._key = key
        self._context: zmq.Context[Any] = zmq.Context()
        self._up: dict[Plane, sockets.PublishSocket] = {}
        self._down: dict[Plane, sockets.SubscribeSocket] = {}
        control_kinds = (Hello, LearnerHeartbeat, Metrics, Goodbye, Fetch, Stop)
        for plane, up, down, kinds in (
            (Plane.CONTROL, address.control_in, address.control_out, control_kinds),
            (Plane.BULK, address.bulk_in, address.bulk_out, (Delta, Seed)),
        ):
            limit = QUEUE_MESSAGES[plane]
            self._up[plane] = sockets.PublishSocket(
                self._context, up, hwm_messages=SEND_MESSAGES[plane], key=held, zero_copy=True
            )
            self._down[plane] = sockets.SubscribeSocket(self._context, down, hwm_messages=limit, key=held)
            self._down[plane].on_malformed = lambda *wrong: self.on_malformed(*wrong)  # noqa: PLW0108 it is replaced
            for kind in kinds:
                self._down[plane].subscribe(prefix(run, kind.KIND))
        self._down[Plane.CONTROL].subscribe(heartbeat_topic(run))
        self._all: tuple[sockets.BrokerConnection, ...] = (*self._up.values(), *self._down.values())
        self._outbox: deque[Message] = deque()
        self.dropped = 0
        """The number of outgoing messages that were dropped, because the broker was absent or a queue was full."""
        self._poller = zmq.Poller()
        for connection in self._all:
            self._poller.register(connection.socket, zmq.POLLIN)
        self._waker = sockets.Waker()
        self._poller.register(self._waker.socket, zmq.POLLIN)
        self._ready: set[Any] = set()
        self._silence = sockets.SilenceWatch()

    @property
    def is_connected(self) -> bool:
        """Whether the broker is receiving this syncer's messages on both the control and the bulk plane."""
        return all(up.is_connected for up in self._up.values())

    @property
    def blocked(self) -> bool:
        """Whether bulk messages are waiting for room in the socket."""
        return bool(self._outbox)

    @property
    def problem(self) -> tuple[str, str]:
        """The event name and message for why the broker is not forwarding; empty strings while it is."""
        if message := sockets.refusal_of(self._all, self._broker, self._key):
            return "broker_refuses", message
        if message := sockets.route_problem_of(self._all):
            return "broker_unreachable", message
        if not self.is_connected:
            return "broker_absent", f"the broker at {self._broker} does not respond; is it running?"
        return "", ""

    def wait(self, seconds: float) -> None:
        """Wait up to `seconds` for messages."""
        if self._outbox:
            self._flush()
            seconds = min(seconds, RETRY_SECONDS) if self._outbox else 0.0  # fetches may be waiting for room
        self._ready = {socket for socket, _ in self._poller.poll(math.ceil(max(0.0, seconds) * 1000))}
        self._waker.clear()
        for connection in self._all:
            connection.refresh()
        for up in self._up.values():
            if up.socket in self._ready:
                up.read_subscriptions()

    def reconnect_if_silent(self) -> bool:
        """Reconnect if not even the syncer's own heartbeats have come back for a while. Returns whether it did."""
        return self._silence.check(self._all)

    def wake(self) -> None:
        """Interrupt the current or next `wait`. Thread-safe."""
        self._waker.wake()

    def receive(self) -> Iterator[Message]:
        """Yield the messages that were ready when `wait` returned: control first, then a bounded number of bulk."""
        control, bulk = self._down[Plane.CONTROL], self._down[Plane.BULK]
        if control.socket in self._ready:
            until = time.monotonic() + CONTROL_SECONDS
            while time.monotonic() < until and (message := control.receive()) is not None:
                yield message
        for _ in range(BULK_BATCH_MESSAGES if bulk.socket in self._ready else 0):
            message = bulk.receive()
            if message is None:
                return
            yield message

    def send(self, message: Message, plane: Plane | None = None) -> None:
        """Send a message. Bulk messages are queued in order under backpressure."""
        plane = plane or message.PLANE
        if plane is Plane.CONTROL:
            self.dropped += not self._up[plane].send(message)
            return
        self._outbox.append(message)
        self._flush()
        while len(self._outbox) > OUTBOX_MESSAGES:
            self._outbox.popleft()
            self.dropped += 1

    def _flush(self) -> None:
        up = self._up[Plane.BULK]
        while self._outbox:
            if not up.send(self._outbox[0]):
                if not up.is_connected:  # no broker: queued messages would be stale later
                    self.dropped += len(self._outbox)
                    self._outbox.clear()
                return
            self._outbox.popleft()

    def traffic(self) -> dict[str, int]:
        """Return the traffic metrics for summary.json. Missed messages are gaps in learners' sequence numbers."""
        return {
            "messages_missed": sum(down.gaps for down in self._down.values()),
            "syncer_bytes_up": sum(up.bytes_sent for up in self._up.values()),
            "syncer_bytes_down": sum(down.bytes_received for down in self._down.values()),
        }

    def close(self) -> None:
        for connection in self._all:
            connection.close()
        self._waker.close()
        self._context.term()
