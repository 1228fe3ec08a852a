"""ZeroMQ sockets of learners and syncer. They connect, and only the broker binds. Sockets are not thread-safe.

After an outage ZeroMQ sends subscriptions again only when the program polls the socket. So the network thread polls all
of its sockets continuously, whatever the training thread does.
"""

from __future__ import annotations

import contextlib
import ipaddress
import math
import re
import socket as network
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any
from urllib.parse import urlsplit

import zmq
from typing_extensions import Self

from ..config import DEFAULT_PORT, HEARTBEAT_SECONDS, MESSAGE_BYTES, SILENT_HEARTBEATS
from ..errors import Malformed, ProtocolMismatch, SettingError
from ..process.limits import check_room
from ..redaction import KeySource, is_invitation, redact_url
from ..schema import MAX_COUNT
from .auth_keys import Key
from .channels import Channel, Endpoint
from .connection_monitor import ConnectionMonitor, HostWatch, Refusal
from .frames import OWN_VERSION, Version, decode, encode
from .messages import Message, heartbeat_topic
from .proxy import forwarder_for

Socket = zmq.Socket[bytes]
Context = zmq.Context[Socket]

CONTROL_MESSAGES = 10_000
"""High-water mark of every socket of the control plane, in messages."""
LINGER_SECONDS = 2.0
"""Longest time that closing waits for queued messages to reach a connected broker."""
CONNECT_SECONDS = 10.0
"""An unanswered connection attempt is replaced after this time. TCP alone would keep trying for two minutes, during
which a load balancer keeps routing that attempt to a broker that is gone."""
KEEPALIVE_SECONDS = 5.0
DEAD_CONNECTION_SECONDS = 60.0
"""A connection without any traffic for this time, not even a heartbeat, is closed and its queue is freed."""
RECONNECT_SECONDS = 8.0
"""A client that receives nothing for this time reconnects, once. A router may have forgotten its connections without
closing them, as happens while a laptop sleeps, and libzmq would notice only after DEAD_CONNECTION_SECONDS."""
SENDERS_REMEMBERED = 65_536
"""Maximum number of (sender, kind) pairs whose sequence numbers a receiver tracks. Beyond it, the oldest is dropped, so
that made-up names cannot exhaust the memory."""
REJECTED_PER_CALL = 64
"""Maximum number of malformed messages that one call of `SubscribeSocket.receive` skips, so that a flood cannot block
its caller."""
SUBSCRIBE, UNSUBSCRIBE = b"\x01", b"\x00"
LABEL = "[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
HOST_PATTERN = re.compile(rf"(?=.{{1,253}}\Z){LABEL}(\.{LABEL})*")


# --- addresses -------------------------------------------------------------------------------------------------------
@dataclass(frozen=True)
class Address:
    """The broker's address.

    >>> Address.parse("tcp://[::1]:5550")
    Address(host='::1', port=5550)
    """

    host: str
    """A name, an IPv4 or an IPv6 address, without brackets."""
    port: int

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `tcp://HOST:PORT`. Raise SettingError if `text` has a different form."""
        if is_invitation(text):
            raise SettingError("an invitation is not a broker's address; use it as in `diloco join INVITATION`")
        shown = redact_url(text)[:200]
        if "," in text and "@" not in text:
            raise SettingError(f"a syncer uses one broker, not the list {shown!r}; pass the address of its own broker")
        invalid = SettingError(
            f"the broker's address {shown!r} must look like tcp://HOST:{DEFAULT_PORT} (IPv6: tcp://[::1]:{DEFAULT_PORT})"
        )
        try:
            parts = urlsplit(text)
            host, port = parts.hostname or "", parts.port
        except ValueError:
            raise invalid from None  # the cause may quote a password
        has_login = "@" in parts.netloc
        if text != f"tcp://{parts.netloc}" or has_login:
            raise invalid
        is_valid_host = is_ipv6(host) if "[" in parts.netloc else HOST_PATTERN.fullmatch(host)
        if port is None or not is_valid_host:
            raise invalid
        if port == 0:
            raise SettingError("the broker's port must be between 1 and 65535, not 0")
        return cls(host, port)

    @classmethod
    def parse_list(cls, text: str) -> list[Self]:
        """Parse a comma-separated list into distinct addresses. Raise SettingError if one is invalid.

        >>> [address.host for address in Address.parse_list("tcp://a:5550, tcp://b:5550")]
        ['a', 'b']
        """
        # A login is invalid anyway, and its password could not be redacted once it is split at a comma.
        parts = [text] if "@" in text else re.split(r"\s*,\s*", text)
        return list(dict.fromkeys(map(cls.parse, parts)))

    @property
    def control_in(self) -> Endpoint:
        return Endpoint(str(self), Channel.CONTROL_IN)

    @property
    def control_out(self) -> Endpoint:
        return Endpoint(str(self), Channel.CONTROL_OUT)

    @property
    def bulk_in(self) -> Endpoint:
        return Endpoint(str(self), Channel.BULK_IN)

    @property
    def bulk_out(self) -> Endpoint:
        return Endpoint(str(self), Channel.BULK_OUT)

    def __str__(self) -> str:
        return f"tcp://{f'[{self.host}]' if is_ipv6(self.host) else self.host}:{self.port}"


def is_ipv6(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).version == 6
    except ValueError:
        return False


# --- options ---------------------------------------------------------------------------------------------------------
def configure(socket: Socket, *, hwm_messages: int, message_bytes: int = MESSAGE_BYTES) -> None:
    """Set the options that all sockets share, also the broker's. Call before connect or bind."""
    socket.set_hwm(hwm_messages)
    socket.setsockopt(zmq.LINGER, int(LINGER_SECONDS * 1000))
    socket.setsockopt(zmq.HEARTBEAT_IVL, int(KEEPALIVE_SECONDS * 1000))
    socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, int(DEAD_CONNECTION_SECONDS * 1000))
    socket.setsockopt(zmq.CONNECT_TIMEOUT, int(CONNECT_SECONDS * 1000))
    socket.setsockopt(zmq.RECONNECT_IVL, 100)
    socket.setsockopt(zmq.RECONNECT_IVL_MAX, 2000)
    socket.setsockopt(zmq.IPV6, 1)
    socket.setsockopt(zmq.MAXMSGSIZE, message_bytes)


CONTEXT_FILES = 3
FILES_PER_THREAD = 2
FILES_PER_SOCKET = 4
"""File descriptors that libzmq opens: CONTEXT_FILES per context, FILES_PER_THREAD per I/O thread, and FILES_PER_SOCKET
per socket with its connection and monitor."""
# The file descriptors and the threads that pyzmq adds at the first zero-copy send, to track the payload's memory.
PYZMQ_FILES = 7
PYZMQ_THREADS = 3


def check_sockets(
    who: str, sockets: int, *, contexts: int = 1, io_threads: int = 1, threads: int = 0, zero_copy: bool = False
) -> None:
    """Raise LimitReached unless `who` can open `contexts` with `sockets` sockets in all, and start `threads` threads.

    See PublishSocket for `zero_copy`.
    """
    files = contexts * (CONTEXT_FILES + FILES_PER_THREAD * io_threads) + FILES_PER_SOCKET * sockets
    threads += contexts * (1 + io_threads)
    if zero_copy:
        files += PYZMQ_FILES
        threads += PYZMQ_THREADS
    check_room(who, files=files, threads=threads)


class BrokerConnection:
    """Base of publishing and subscribing sockets: a connection to the broker, and the state of that connection.

    It uses IPv4 if the host has such an address, else IPv6. libzmq tries one address only, and with IPv6 enabled that
    is ::1 for `localhost`, where a broker on 127.0.0.1 does not listen. A name that cannot be resolved yet is resolved
    again at each attempt. A broker that is not directly reachable is reached through the environment's proxy, if any.
    """

    def __init__(self, context: Context, socket: Socket, endpoint: Endpoint, key: Key | None) -> None:
        self.socket = socket
        if key is not None:  # CURVE: both sides are authenticated, and the connection is encrypted
            socket.setsockopt(zmq.CURVE_PUBLICKEY, key.public.encode())
            socket.setsockopt(zmq.CURVE_SECRETKEY, key.secret.encode())
            socket.setsockopt(zmq.CURVE_SERVERKEY, key.broker.encode())
        self._direct = endpoint
        forwarder = forwarder_for(endpoint.url)
        self._forwarder = forwarder if forwarder and forwarder.is_needed else None
        if self._forwarder is not None:
            endpoint = replace(endpoint, url=self._forwarder.url)
        self._monitor = ConnectionMonitor(context, socket, endpoint, keyed=key is not None)
        self._host = HostWatch(urlsplit(endpoint.url).hostname or "")
        self._family = self._host.family or network.AF_INET6  # an IPv6 socket reaches IPv4 hosts as well
        socket.setsockopt(zmq.IPV6, self._family == network.AF_INET6)
        endpoint.connect(socket)

    def refresh(self) -> None:
        """Update `refusal` and `route_problem`, and reconnect after a rejection. Call it often."""
        self._monitor.refresh()
        connected = self._monitor.connected
        if not connected and self._forwarder is not None and not self._forwarder.is_needed:
            self._forwarder = None
            self._host = HostWatch(urlsplit(self._direct.url).hostname or "")
            self._monitor.reconnect(self._direct)
        self._host.refresh(connected=connected, now=time.monotonic())
        family = self._host.family or self._family
        if not connected and family != self._family:  # resolved late, or changed
            self._family = family
            self.socket.setsockopt(zmq.IPV6, family == network.AF_INET6)
            self._monitor.reconnect()

    def reconnect(self) -> None:
        """Replace the connection. Messages in flight are lost."""
        self._monitor.reconnect()

    @property
    def is_connected(self) -> bool:
        """Whether the broker has accepted the connection, as of the last `refresh`."""
        return self._monitor.connected

    @property
    def refusal(self) -> Refusal | None:
        """Why the broker rejects the connection; None if it does not, or is not reachable."""
        return self._monitor.refusal

    @property
    def route_problem(self) -> str:
        """An error message if the host name lookup or the proxy is failing; otherwise ""."""
        if self._forwarder is not None and not self._monitor.connected:
            return self._forwarder.problem
        return self._host.unresolved

    def close(self, *, linger: bool = True) -> None:
        """Close the socket. With `linger`, queued messages are still sent while the context is closed."""
        self._monitor.close()
        self.socket.close(None if linger else 0)


def refusal_of(connections: Iterable[BrokerConnection], broker: str, key: KeySource | None) -> str:
    """Return an error message if the broker rejects one of `connections`; "" if it rejects none or is unreachable."""
    return next((each.refusal.message(broker, key) for each in connections if each.refusal is not None), "")


def route_problem_of(connections: Iterable[BrokerConnection]) -> str:
    """Return an error message if the host name lookup or the proxy fails; "" otherwise."""
    return next((each.route_problem for each in connections if each.route_problem), "")


class SilenceWatch:
    """Reconnects a client's sockets when they have received nothing for RECONNECT_SECONDS."""

    def __init__(self) -> None:
        self._received = 0
        self._silent_seconds = -math.inf
        self._checked_at = time.monotonic()

    def check(self, connections: Sequence[BrokerConnection]) -> bool:
        """Reconnect if nothing has arrived for too long, and return True if so. Call it often, after receiving."""
        received = sum(each.messages for each in connections if isinstance(each, SubscribeSocket))
        now = time.monotonic()
        # The time in which this process was suspended or busy says nothing about the connections.
        self._silent_seconds += min(now - self._checked_at, 1.0)
        self._checked_at = now
        if received != self._received:
            self._received = received
            self._silent_seconds = 0.0
        if self._silent_seconds < RECONNECT_SECONDS:
            return False
        self._silent_seconds = -math.inf  # from here on, libzmq retries by itself
        for connection in connections:
            connection.reconnect()
        return True


# --- sending ---------------------------------------------------------------------------------------------------------
class PublishSocket(BrokerConnection):
    """Publishes to one plane of the broker, and detects whether the broker receives.

    An XPUB instead of a PUB: it delivers the broker's own subscription, which proves that messages sent from then on
    arrive there. When the connection breaks, the subscription is withdrawn and queued messages are dropped.
    """

    def __init__(
        self,
        context: Context,
        endpoint: Endpoint,
        *,
        hwm_messages: int,
        key: Key | None = None,
        zero_copy: bool = False,
    ) -> None:
        """Connect to `endpoint`.

        With `zero_copy`, read-only payloads are sent in place and must never change. Use it only in a process that
        closes its context before exiting: pyzmq frees the payloads at exit, and libzmq crashes if it is still sending
        one.
        """
        socket = context.socket(zmq.XPUB)
        configure(socket, hwm_messages=hwm_messages)
        socket.setsockopt(zmq.XPUB_VERBOSER, 1)
        socket.setsockopt(zmq.XPUB_NODROP, 1)
        socket.setsockopt(zmq.IMMEDIATE, 1)  # without it a broken connection withdraws nothing
        super().__init__(context, socket, endpoint, key)
        self.bytes_sent = 0
        self._zero_copy = zero_copy
        self._subscriptions = 0
        self._numbers: Counter[str] = Counter()

    @property
    def is_connected(self) -> bool:
        """Whether the broker is subscribed to this socket, so that sent messages will reach it."""
        return self._subscriptions > 0

    def read_subscriptions(self) -> None:
        """Read the broker's subscriptions. Call when the socket polls readable; `send` calls it, too."""
        while int(self.socket.getsockopt(zmq.EVENTS)) & zmq.POLLIN:
            frame = self.socket.recv(zmq.NOBLOCK)
            if frame == SUBSCRIBE:
                self._subscriptions += 1
            elif frame == UNSUBSCRIBE:
                self._subscriptions = max(0, self._subscriptions - 1)

    def send(self, message: Message) -> bool:
        """Number and send `message`. Return False if no broker is listening or the high-water mark is reached.

        After False, retry in a later iteration of the loop; there is no event to poll for. Raises SettingError if the
        message exceeds the size limit.
        """
        self.read_subscriptions()
        if not self.is_connected:
            return False
        if not message.is_addressed:
            message = replace(message, sequence=self._numbers[message.KIND] + 1)
        frames = encode(message)
        size = sum(len(frame) for frame in frames)
        if size > MESSAGE_BYTES:
            raise SettingError(f"a {message.KIND} of {size} bytes cannot be sent: the limit is {MESSAGE_BYTES}")
        try:
            copy = not (self._zero_copy and memoryview(frames[-1]).readonly)
            self.socket.send_multipart(frames, zmq.NOBLOCK, copy=copy)
        except zmq.Again:
            return False
        if not message.is_addressed:
            self._numbers[message.KIND] = message.sequence
        self.bytes_sent += size
        return True


# --- receiving -------------------------------------------------------------------------------------------------------
class SubscribeSocket(BrokerConnection):
    """Receives subscribed messages from one plane of the broker, checks them, and counts gaps in their sequence."""

    def __init__(
        self,
        context: Context,
        endpoint: Endpoint,
        *,
        hwm_messages: int,
        key: Key | None = None,
        on_malformed: Callable[[bytes, Malformed], Any] = lambda *_: None,
    ) -> None:
        socket = context.socket(zmq.SUB)
        configure(socket, hwm_messages=hwm_messages)
        socket.setsockopt(zmq.LINGER, 0)  # it sends subscriptions only, useless after it is closed
        super().__init__(context, socket, endpoint, key)
        self.on_malformed = on_malformed
        self.bytes_received = 0
        self.messages = 0
        """Number of valid messages received, excluding the heartbeats that the broker replays for new connections."""
        self.rejected: Counter[str] = Counter()
        """Malformed messages by reason."""
        self.gaps = 0
        """Messages that did not arrive, counted by gaps in the sequence numbers."""
        self.mismatch = ""
        """An error message if heartbeats of a different protocol arrive instead of valid messages; "" otherwise."""
        self._url = endpoint.url
        self._valid_at = -math.inf
        self._newest: dict[tuple[str, str, str, int, int], int] = {}

    def subscribe(self, prefix: bytes) -> None:
        self.socket.setsockopt(zmq.SUBSCRIBE, prefix)

    def receive(self) -> Message | None:
        """Return the next valid message, or None if none is waiting. Never blocks.

        A payload is a view of the received frame and stays valid as long as a reference to it exists.
        """
        for _ in range(REJECTED_PER_CALL):
            frames = self._read()
            if not frames:
                return None
            try:
                message = decode(frames)
            except Malformed as error:
                self.rejected[error.reason] += 1
                topic = bytes(frames[0][:256])
                if isinstance(error, ProtocolMismatch) and topic.startswith(heartbeat_topic()):
                    self._note_mismatch(Version(error.protocol, error.package))
                self.on_malformed(topic, error)
                continue
            self.mismatch = ""
            self._valid_at = time.monotonic()
            if not self._note_sequence(message):
                self.messages += 1
                return message
        return None

    def _note_mismatch(self, theirs: Version) -> None:
        has_compatible_syncer = time.monotonic() - self._valid_at < SILENT_HEARTBEATS * HEARTBEAT_SECONDS
        if not has_compatible_syncer:
            self.mismatch = (
                f"this machine has decoupled-diloco {OWN_VERSION}, but the syncer at {self._url} has {theirs}; install "
                "the same version everywhere"
            )

    def _read(self) -> list[memoryview]:
        frames: list[memoryview] = []
        with contextlib.suppress(zmq.Again):  # none is waiting; the frames of one message arrive together
            while True:
                frame = self.socket.recv(zmq.NOBLOCK, copy=False)
                self.bytes_received += len(frame)
                if len(frames) < 4:  # one more than any message has: enough for `decode` to reject
                    frames.append(frame.buffer)
                if not frame.more:
                    break
        return frames

    def _note_sequence(self, message: Message) -> bool:
        """Add any skipped sequence numbers to `gaps`. Return whether the message is a replayed heartbeat."""
        if message.sequence == 0:
            return False
        lifetime = getattr(message, "incarnation", 0) or getattr(message, "term", 0)
        # Two syncers can share a term and sequence numbers; one's heartbeats must not hide the other's.
        sender = (message.run, getattr(message, "name", ""), message.KIND, lifetime, getattr(message, "syncer", 0))
        before = self._newest.pop(sender, None)
        if before is not None and message.sequence > before + 1:
            self.gaps = min(MAX_COUNT, self.gaps + message.sequence - before - 1)
        self._newest[sender] = max(message.sequence, before or 0)
        if len(self._newest) > SENDERS_REMEMBERED:
            del self._newest[next(iter(self._newest))]
        return message.KIND == "heartbeat" and message.sequence == before


# --- waking a poller -------------------------------------------------------------------------------------------------
class Waker:
    """Wakes the poller of one thread from any other: register `socket` for reading, `clear` when it is readable."""

    def __init__(self) -> None:
        self.socket, self._far = network.socketpair()
        self.socket.setblocking(False)
        self._far.setblocking(False)

    def fileno(self) -> int:
        return self.socket.fileno()

    def wake(self) -> None:
        """Wake the poller. Thread-safe, also after `close`."""
        with contextlib.suppress(OSError):  # full: a wake-up is pending already; or closed
            self._far.send(b"\0")

    def clear(self) -> None:
        with contextlib.suppress(BlockingIOError):
            while self.socket.recv(4096):
                pass

    def close(self) -> None:
        self.socket.close()
        self._far.close()
