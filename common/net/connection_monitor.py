"""Monitors a socket's connection to detect rejections and failed host name lookups.

After an authentication failure, libzmq reports no error and stops reconnecting, so the monitor watches the socket's
events and reconnects it. libzmq does not report failed lookups either, so a background thread also resolves the name.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import socket as network
import threading
import time
from concurrent.futures import Future
from enum import Enum
from typing import Any
from urllib.parse import urlsplit

import zmq
from zmq.utils.monitor import parse_monitor_message

from ..redaction import KeySource, is_invitation
from .channels import Endpoint

VERSION = b"\x03"
"""ZMTP's major version byte (RFC 23). Sending only this makes a peer reveal its security mechanism."""
MECHANISM = slice(12, 32)
"""The bytes of the peer's greeting that name its mechanism, `NULL` or `CURVE`, padded with zeros."""
ANSWER_SECONDS = 2.0
LOOKUP_INTERVAL_SECONDS = 2.0
"""Interval between host name lookups while the connection is down."""
FIRST_SECONDS = 0.5
"""Longest time that a new connection waits for the resolution of its host name before it connects anyway."""


def mechanism_of(endpoint: Endpoint) -> str:
    """Connect to a ZeroMQ peer and return its security mechanism, such as `NULL` or `CURVE`; "" if none answers."""
    place = urlsplit(endpoint.url)
    greeting = b""
    try:
        with network.create_connection((place.hostname or "", place.port or 0), ANSWER_SECONDS) as peer:
            peer.sendall(endpoint.channel.signature + VERSION)
            while len(greeting) < MECHANISM.stop and (part := peer.recv(64)):
                greeting += part
    except (OSError, UnicodeError):
        return ""
    return greeting[MECHANISM].rstrip(b"\0").decode("ascii", "replace") if len(greeting) >= MECHANISM.stop else ""


RETRY_SECONDS = 2.0
"""Delay before reconnecting after a rejection: the broker may know the key by then."""
POLL_SECONDS = 0.05
"""Minimum interval between reads of the events, because the caller's loop may run a thousand times per second."""
ABORTED_HANDSHAKES = 3
"""Number of consecutive aborted handshakes after which the broker's security mechanism is probed. If only one side has
a key, one in three handshakes ends before the reason arrives, and nearly all do on a busy machine."""
EVENTS = (
    zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_CLOSED
    | zmq.EVENT_DISCONNECTED
)
NUMBERS = itertools.count(1)


class Refusal(Enum):
    """Why a reachable broker rejects a connection. Each value completes the error "the broker at ADDRESS ..."."""

    WANTS_KEY = (
        "requires a key: pass --key FILE or set DILOCO_KEY (the hub's learner.key, or see diloco keys new); with an "
        "invitation, use `diloco join`"
    )
    TAKES_NO_KEYS = "does not use keys: omit --key {file}, or start the broker with --keys"
    UNKNOWN_KEY = "rejects the key {file} (unknown or revoked)"
    OTHER_BROKER = "is not the one that the key {file} was created for: get this hub's learner.key, or a new key"
    NO_BROKER = "uses a different protocol: it is not a diloco broker"

    def message(self, broker: str, file: KeySource | None) -> str:
        """Return the error message. `file` is the key file."""
        if is_invitation(file) and self is not Refusal.NO_BROKER:
            state = (
                "was revoked" if self is Refusal.UNKNOWN_KEY else f"is outdated: {broker} now serves a different run"
            )
            return f"this invitation {state}; get a new one with `diloco invite` on the hub"
        return f"the broker at {broker} {self.value.format(file=file)}"


class ConnectionMonitor:
    """Tracks whether a socket is connected or rejected, and reconnects it. Use it only in the socket's own thread."""

    def __init__(self, context: zmq.Context[Any], socket: zmq.Socket[Any], endpoint: Endpoint, *, keyed: bool) -> None:
        self.refusal: Refusal | None = None
        """Why the last handshake was rejected; None if it was not, or no broker is reachable."""
        self.connected = False
        """Whether the last handshake succeeded and the connection is still open."""
        self._socket = socket
        self._endpoint = endpoint
        self._keyed = keyed
        self._aborted = 0
        self._refresh_at = 0.0
        self._reconnect_at: float | None = None
        self._probe: Future[str] | None = None
        """The pending query for the broker's security mechanism, if any."""
        place = f"inproc://handshakes-{next(NUMBERS)}"
        socket.monitor(place, EVENTS)
        self._events = context.socket(zmq.PAIR)
        self._events.setsockopt(zmq.RCVHWM, 0)  # a full queue would block libzmq's I/O thread
        self._events.setsockopt(zmq.LINGER, 0)
        self._events.connect(place)

    def refresh(self) -> None:
        """Read new events, and reconnect where libzmq has given up. Never blocks, and costs little if called often."""
        now = time.monotonic()
        if now < self._refresh_at:
            return
        self._refresh_at = now + POLL_SECONDS
        while int(self._events.getsockopt(zmq.EVENTS)) & zmq.POLLIN:
            event = parse_monitor_message(self._events.recv_multipart(zmq.NOBLOCK))
            self._handle_event(int(event["event"]), int(event["value"]))
        if self._probe is not None and self._probe.done():
            self._handle_probe_result(self._probe.result())
        if self._reconnect_at is not None and now >= self._reconnect_at:
            self._reconnect_at = None
            self.reconnect()

    def reconnect(self, endpoint: Endpoint | None = None) -> None:
        """Disconnect and connect again with the socket's present options, optionally to a different `endpoint`."""
        self._socket.disconnect(self._endpoint.url)
        self._endpoint = endpoint or self._endpoint
        self._endpoint.connect(self._socket)

    def close(self) -> None:
        """Stop monitoring. Call before the socket itself is closed."""
        if not self._socket.closed:
            self._socket.monitor(None, 0)
        self._events.close()

    def _handle_event(self, event: int, value: int) -> None:
        self.connected = event == zmq.EVENT_HANDSHAKE_SUCCEEDED
        if event == zmq.EVENT_DISCONNECTED:  # also follows a rejection, whose reason is kept
            return
        if event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL:
            self._aborted += 1  # libzmq reconnects by itself
            if self._aborted >= ABORTED_HANDSHAKES and self._probe is None and self.refusal is None:
                self._start_probe()
            return
        self._aborted = 0
        self._probe = None
        if event in (zmq.EVENT_HANDSHAKE_SUCCEEDED, zmq.EVENT_CLOSED):  # CLOSED: no peer at the endpoint
            self.refusal = None
            return
        self._reconnect_at = time.monotonic() + RETRY_SECONDS
        if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
            self.refusal = Refusal.UNKNOWN_KEY
        elif value == zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH:
            self.refusal = Refusal.TAKES_NO_KEYS if self._keyed else Refusal.WANTS_KEY
        elif value == zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC:
            self.refusal = Refusal.OTHER_BROKER
        else:
            self.refusal = Refusal.NO_BROKER

    def _start_probe(self) -> None:
        """Query the broker's security mechanism in a background thread, since resolving its name may be slow."""
        probe = self._probe = Future[str]()
        threading.Thread(target=lambda: probe.set_result(mechanism_of(self._endpoint)), daemon=True).start()

    def _handle_probe_result(self, mechanism: str) -> None:
        """Set `refusal` if the probe shows that only one side uses keys. Proxies and floods abort handshakes too."""
        self._aborted = 0
        self._probe = None
        if mechanism == "CURVE" and not self._keyed:
            self.refusal = Refusal.WANTS_KEY
        elif mechanism == "NULL" and self._keyed:
            self.refusal = Refusal.TAKES_NO_KEYS


class HostWatch:
    """Resolves an endpoint's host name repeatedly while its connection is down."""

    def __init__(self, host: str) -> None:
        """Start resolving `host`, and wait at most FIRST_SECONDS for the result."""
        self.family: network.AddressFamily | None = None
        """IPv4 if the host has such an address, else IPv6; None before the first successful resolution."""
        self.unresolved = ""
        """Why the name cannot be resolved; "" if it can, or if the connection is up."""
        self._host = host
        self._thread = threading.Thread()
        self._started_at = -math.inf
        self.refresh(connected=False, now=time.monotonic())
        if self._thread.is_alive():
            self._thread.join(FIRST_SECONDS)

    def refresh(self, *, connected: bool, now: float) -> None:
        """Start a background lookup if the connection is down and one is due. Call it often; it never blocks."""
        if connected:
            self.unresolved = ""
        elif not self._thread.is_alive() and now - self._started_at >= LOOKUP_INTERVAL_SECONDS:
            thread = threading.Thread(target=self._resolve, name="diloco-lookup", daemon=True)
            with contextlib.suppress(RuntimeError):  # the limit of threads: a later call tries again
                thread.start()
                self._thread = thread
                self._started_at = now

    def _resolve(self) -> None:
        errors = []
        for family in (network.AF_INET, network.AF_INET6):
            try:
                network.getaddrinfo(self._host, None, family, network.SOCK_STREAM)
            except (OSError, UnicodeError) as error:
                errors.append(getattr(error, "strerror", None) or error)
            else:
                self.family = family
                self.unresolved = ""
                return
        self.unresolved = f"host name {self._host} cannot be resolved ({errors[0]}); is it spelled right?"
