"""A connection to one broker that measures round trips and rates, and listens for heartbeats. It joins no run."""

from __future__ import annotations

import os
import random
import secrets
import time
from collections.abc import Callable

import zmq

from ...common.config import HEARTBEAT_SECONDS, NAME_PATTERN
from ...common.errors import Malformed, PeerLost, ProtocolMismatch
from ...common.net.auth_keys import Key
from ...common.net.frames import Version
from ...common.net.messages import PROBE_BYTES, PROTOCOL, Ping, Plane, SyncerHeartbeat, heartbeat_topic, prefix
from ...common.net.sockets import (
    CONTROL_MESSAGES,
    Address,
    Context,
    PublishSocket,
    SubscribeSocket,
    refusal_of,
    route_problem_of,
)
from ...common.redaction import KeySource
from ...common.schema import MAX_COUNT
from .bandwidth import BandwidthTest, Rate

INTERVAL_SECONDS = 0.1
"""Interval at which a request is repeated. Replies are lost until the broker has received the subscription."""
POLL_SECONDS = 0.02
BATCH = 256
"""Maximum number of messages read at a time, so that a flood cannot extend a timeout."""
MAX_RUNS = 64
RTT_SAMPLES = 5
HEARTBEAT_WAIT_SECONDS = 2.5 * HEARTBEAT_SECONDS
OTHER_RUNS_SECONDS = 0.15
"""How long to wait for the heartbeats of other runs after the first one has arrived."""
MIN_PADDING = b"."
"""The smallest payload of a probe. The broker forwards a ping with an empty payload instead of replying to it."""
NUMBERS = random.SystemRandom()


class Connection:
    """A diagnostic connection to one broker's control and bulk planes. Its sockets are closed with their context.

    Args:
        context: The ZeroMQ context that owns the sockets.
        address: The broker.
        run: The run to listen to; empty for all runs.
        key: The client key, if the broker requires one.
        timeout_seconds: Limit of each wait for an answer.
    """

    def __init__(self, context: Context, address: Address, run: str, key: Key | None, timeout_seconds: float) -> None:
        self.address = address
        self.run = run
        self.timeout_seconds = timeout_seconds
        self.round_trips: dict[Plane, list[float]] = {plane: [] for plane in Plane}
        self.broker_version: Version | None = None
        self.runs: dict[str, SyncerHeartbeat | Version] = {}
        """The newest heartbeat of each run, or only its syncer's version if that uses a different protocol."""
        self.is_cancelled = False
        """Set by another thread to abort `contact`."""
        name = f"{key.name if key else 'doctor'}-{secrets.token_hex(3)}"  # several machines may share the key
        self._name = key.name if key and not NAME_PATTERN.fullmatch(name) else name
        # The broker counts each new topic against the key's subscriptions, and health checks repeat for days.
        self._ping_name = key.name if key else name
        self._topic_run = run or "doctor"
        self._up = {
            plane: PublishSocket(context, endpoint, hwm_messages=CONTROL_MESSAGES, key=key)
            for plane, endpoint in zip(Plane, (address.control_in, address.bulk_in), strict=True)
        }
        self._down = {
            plane: SubscribeSocket(context, endpoint, hwm_messages=CONTROL_MESSAGES, key=key, on_malformed=self._reject)
            for plane, endpoint in zip(Plane, (address.control_out, address.bulk_out), strict=True)
        }
        self._sockets = [*self._up.values(), *self._down.values()]
        for each in self._sockets:
            each.socket.setsockopt(zmq.LINGER, 0)
        self._pings: dict[int, float] = {}
        self._nonce = NUMBERS.randrange(1, MAX_COUNT // 2)
        for downlink in self._down.values():
            downlink.subscribe(prefix(self._topic_run, Ping.KIND, self._ping_name))

    @property
    def is_reachable(self) -> bool:
        """Whether the broker is reachable: a ping has returned on both the control and the bulk-data sockets."""
        return all(self.round_trips.values())

    def contact(self, *, quick: bool, require_run: bool) -> None:
        """Ping the broker until it replies, refuses or times out. With `require_run`, also wait for a heartbeat.

        Unless `quick`, also collect more round trips, the broker's version and the heartbeats of all its runs.
        """
        deadline = time.monotonic() + self.timeout_seconds
        if require_run or not quick:  # a broker with a subscriber does not count as idle
            self._down[Plane.CONTROL].subscribe(heartbeat_topic(self.run))
        self._wait(lambda: self.is_reachable or bool(self.refusal(None)), self._send_pings)
        if require_run and self.is_reachable:
            self._wait(lambda: bool(self.runs), seconds=max(POLL_SECONDS, deadline - time.monotonic()))
        if quick or not self.is_reachable:
            return
        self._down[Plane.BULK].subscribe(prefix(self._topic_run, Ping.KIND, self._name))
        self._wait(lambda: self.broker_version is not None, lambda: self._send_probe(MIN_PADDING, 0))
        self._wait(lambda: len(self.round_trips[Plane.CONTROL]) >= RTT_SAMPLES, self._send_pings)
        self._wait(lambda: bool(self.runs) or require_run, seconds=min(self.timeout_seconds, HEARTBEAT_WAIT_SECONDS))
        if not self.run:
            self._wait(lambda: len(self.runs) != 1, seconds=OTHER_RUNS_SECONDS)

    def refusal(self, source: KeySource | None) -> str:
        """Return why the broker rejects the connection; empty if it does not."""
        return refusal_of(self._sockets, str(self.address), source)

    def unreachable_reason(self) -> str:
        """Return the likely cause, with a remedy, when the broker neither replies nor rejects the connection."""
        if problem := route_problem_of(self._sockets):
            return problem
        if not any(uplink.is_connected for uplink in self._up.values()):
            return (
                f"no broker responds at {self.address}; check that it is running, and check the address and the "
                "firewall"
            )
        planes = " and ".join(plane.name.lower() for plane in Plane if not self.round_trips[plane])
        remedy = "check that it has this machine's version, or retry with a longer --timeout"
        return f"the broker at {self.address} answers, but no {planes} message returned; {remedy}"

    def measure(self, rtt_seconds: float, *, upload: bool) -> Rate | None:
        """Measure the upload or download rate. Returns None if the broker's budget for probes is used up.

        Raises:
            PeerLost: The probes stopped returning.
        """
        padding = memoryview(os.urandom(PROBE_BYTES))  # random, because a tunnel may compress
        test = BandwidthTest(rtt_seconds, time.monotonic())
        sizes: dict[int, int] = {}
        while not test.is_done(now := time.monotonic()):
            if now - test.progress_at > self.timeout_seconds + rtt_seconds:
                raise PeerLost(
                    f"the {'upload' if upload else 'download'} stalled for {self.timeout_seconds:g} s, although small "
                    "messages pass; check the link's load and packet loss, and the MTU of any tunnel"
                )
            while size := test.next_size(now):
                if not (self._send_probe(padding[:size], 0) if upload else self._send_probe(MIN_PADDING, size)):
                    break
                sizes[self._nonce] = size
                test.record_sent(size)
            for answer in self._receive():
                if size := sizes.pop(answer.nonce, 0):
                    if not upload and len(answer.payload) != size:
                        return None
                    test.record_delivered(size, time.monotonic())
        return test.rate()

    def _wait(self, done: Callable[[], bool], request: Callable[[], object] = bool, seconds: float = 0.0) -> None:
        """Receive until `done` returns True or the timeout expires, calling `request` periodically."""
        due = time.monotonic()
        deadline = due + (seconds or self.timeout_seconds)
        while not (done() or self.is_cancelled) and (now := time.monotonic()) < deadline:
            if now >= due and request():
                due = now + INTERVAL_SECONDS
            self._receive()

    def _send_pings(self) -> bool:
        self._nonce += 1
        self._pings[self._nonce] = time.monotonic()
        ping = Ping(run=self._topic_run, name=self._ping_name, nonce=self._nonce)
        return sum(uplink.send(ping) for uplink in self._up.values()) > 0

    def _send_probe(self, padding: bytes | memoryview, reply_bytes: int) -> bool:
        self._nonce += 1
        probe = Ping(run=self._topic_run, name=self._name, nonce=self._nonce, reply_bytes=reply_bytes, payload=padding)
        return self._up[Plane.BULK].send(probe)

    def _receive(self) -> list[Ping]:
        """Wait up to `POLL_SECONDS` for messages and record them. Returns the answers to probes."""
        for each in self._sockets:
            each.refresh()
        for uplink in self._up.values():
            uplink.read_subscriptions()
        zmq.select([each.socket for each in self._sockets], [], [], POLL_SECONDS)
        answers = []
        for plane, downlink in self._down.items():
            for _ in range(BATCH):
                match message := downlink.receive():
                    case None:
                        break
                    case Ping() if message.nonce in self._pings:
                        self.round_trips[plane].append(time.monotonic() - self._pings[message.nonce])
                    case Ping() if message.package:
                        self.broker_version = Version(PROTOCOL, message.package)
                        answers.append(message)
                    case SyncerHeartbeat():
                        self._record_run(message.run, message)
        return answers

    def _reject(self, topic: bytes, error: Malformed) -> None:
        if isinstance(error, ProtocolMismatch):
            version = Version(error.protocol, error.package)
            _, kind, name, *_ = topic.decode("ascii", "replace").split("/")
            if kind == SyncerHeartbeat.KIND:
                self._record_run(name, version)
            elif kind == Ping.KIND:
                self.broker_version = version

    def _record_run(self, run: str, latest: SyncerHeartbeat | Version) -> None:
        if run in self.runs or len(self.runs) < MAX_RUNS:
            self.runs[run] = latest
