"""The broker's only TCP port. Each connection is relayed to the ZeroMQ socket of the channel that it selects.

libzmq can neither share a port between sockets nor limit its connections, so the broker's sockets listen on private
Unix addresses behind this relay. CURVE runs end to end: the relay sees no plaintext and grants no rights.
"""

from __future__ import annotations

import errno
import math
import selectors
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress

from ..common.errors import SettingError
from ..common.log import get_logger
from ..common.net.channels import SIGNATURE_BYTES, Channel
from ..common.net.sockets import DEAD_CONNECTION_SECONDS, LINGER_SECONDS, Waker
from .handshakes import FOREIGN_WELCOME, EvictionQueue, handshake_result, is_hello_unanswered

log = get_logger("broker")

CHANNELS = {channel.signature: channel for channel in Channel}
HANDSHAKE_SECONDS = 10.0
HANDSHAKE_BYTES = 4096
"""Maximum bytes that a client may send before it has authenticated. A CURVE handshake takes under 600."""
SLICE_BYTES = 2**18
"""Bytes moved for one connection before the others have their turn, so that bulk traffic cannot starve control."""
ACCEPTS_PER_TURN = 16
YOUNG_SECONDS = 2.0
PAUSE_SECONDS = 0.004
"""After evicting a connection younger than YOUNG_SECONDS, the relay accepts no new ones for PAUSE_SECONDS. A flood then
waits in the backlog, and a distant client behind the same proxy has time for its handshake."""
SWEEP_SECONDS = 0.25
LOG_SECONDS = 10.0
"""Minimum interval between warnings about dropped connections."""
HOSTS_REMEMBERED = 4096


class _Side:
    """One of the two sockets of a relayed connection."""

    def __init__(self, sock: socket.socket, connection: _Connection) -> None:
        sock.setblocking(False)
        self.socket = sock
        self.connection = connection
        self.unsent = memoryview(b"")
        """Bytes that this socket has not accepted yet. The other side is not read meanwhile."""
        self.at_eof = False
        self.is_reset = False
        """Whether the peer has closed the connection without reading all data."""
        self.events = 0


class _Connection:
    def __init__(self, client: socket.socket, host: str, port: int) -> None:
        self.host, self.port = host, port
        self.client = _Side(client, self)
        self.backend: _Side | None = None
        """The side that leads to the broker's ZeroMQ socket; None until the client has selected a channel."""
        self.authenticated = False
        self.received = self.sent = b""
        """The handshake's bytes so far: `received` from the client, and `sent` to it."""
        self.opened_at = time.monotonic()
        self.deadline = self.opened_at + HANDSHAKE_SECONDS

    @property
    def sides(self) -> tuple[_Side, ...]:
        return (self.client,) if self.backend is None else (self.client, self.backend)


class Relay(threading.Thread):
    """Accepts clients and copies their bytes to and from the broker's sockets, from `start` until `stop`.

    Args:
        host: The interface to listen on. IPv4 is preferred if a name has several addresses.
        port: The TCP port.
        backends: The Unix address of each channel, looked up for every connection. There are no other destinations.
        max_connections: At this limit, a new connection evicts an unauthenticated one, or is refused if there is none.
        on_failure: Called from this thread if it fails.

    Raises:
        SettingError: If the port cannot be opened.
    """

    def __init__(
        self,
        host: str,
        port: int,
        backends: Mapping[Channel, str],
        max_connections: int,
        on_failure: Callable[[], object],
    ) -> None:
        super().__init__(name="broker-relay", daemon=True)
        self.failure: BaseException | None = None
        self.connections: set[_Connection] = set()
        self.dropped: Counter[str] = Counter()
        """Connections that the relay or the authenticator has closed, by reason."""
        self._listener = _listen(host, port)
        self._backends = backends
        self._max_connections = max_connections
        self._on_failure = on_failure
        self._unauthenticated = EvictionQueue[_Connection]()
        self._closing: set[_Side] = set()
        """Backend sockets that libzmq has yet to close. They are counted, since it aborts if it runs out of files."""
        self._paused_until: float | None = 0.0
        """When to resume accepting connections; None while they are being accepted."""
        self._buffer = memoryview(bytearray(SLICE_BYTES))
        self._waker = Waker()
        self._selector = selectors.DefaultSelector()
        self._stopping = False
        self._known_hosts: set[str] = set()
        self._unlogged_reasons = Counter[str]()
        self._unlogged_hosts = Counter[str]()
        self._logged_at = self._swept_at = -math.inf

    def stop(self) -> None:
        """Flush the remaining data to the clients, close all connections, and free the port."""
        self._stopping = True
        self._waker.wake()
        if self.is_alive():
            self.join()
        for connection in list(self.connections):
            self._close(connection)
        for side in self._closing:
            side.socket.close()
        self._selector.close()
        self._listener.close()
        self._waker.close()

    def run(self) -> None:
        try:
            self._selector.register(self._waker, selectors.EVENT_READ)
            while not self._stopping:
                self._turn()
            self._pause(math.inf)
            self._selector.unregister(self._waker)
            deadline = time.monotonic() + LINGER_SECONDS
            while any(each.authenticated for each in self.connections) and time.monotonic() < deadline:
                self._turn()
        except BaseException as failure:  # an unreachable broker must not look alive
            self.failure = failure
            log.exception("relay_failed")
            self._on_failure()

    def _turn(self) -> None:
        if self._paused_until is not None and time.monotonic() >= self._paused_until:
            self._paused_until = None
            self._selector.register(self._listener, selectors.EVENT_READ)
        for key, events in self._selector.select(SWEEP_SECONDS if self._paused_until is None else PAUSE_SECONDS):
            side = key.data
            if key.fileobj is self._listener:
                self._accept()
            elif side in self._closing:
                self._finish_closing(side)
            elif side is not None and side.connection in self.connections:  # it may have been closed in this turn
                if events & selectors.EVENT_WRITE:
                    self._write(side, side.unsent)
                if events & selectors.EVENT_READ:
                    self._read(side)
                self._update(side.connection)
        if (now := time.monotonic()) - self._swept_at >= SWEEP_SECONDS:
            self._swept_at = now
            for connection in [each for each in self.connections if each.deadline < now]:
                self._drop(connection, "stalled" if connection.authenticated else "handshake_timeout")
            self._log_drops(now)

    def _accept(self) -> None:
        for _ in range(ACCEPTS_PER_TURN):
            if 2 * len(self._closing) > self._max_connections:  # each still takes two files
                self._pause(PAUSE_SECONDS)
                return
            try:
                client, (host, port, *_) = self._listener.accept()
            except OSError as error:  # usually none is waiting, or the peer has already given up
                if error.errno in (errno.EMFILE, errno.ENFILE):
                    self._pause(PAUSE_SECONDS)  # the listener stays readable
                return
            connection = _Connection(client, host.removeprefix("::ffff:"), port)
            self.connections.add(connection)
            self._unauthenticated.add(connection.host, connection)
            self._update(connection)
            if len(self.connections) > self._max_connections and (victim := self._unauthenticated.victim()):
                self._drop(victim, "broker_full" if victim is connection else "evicted")
                if connection.opened_at - victim.opened_at < YOUNG_SECONDS:
                    self._pause(PAUSE_SECONDS)
                    return

    def _pause(self, seconds: float) -> None:
        if self._paused_until is None:
            self._selector.unregister(self._listener)
        self._paused_until = time.monotonic() + seconds

    def _receive(self, side: _Side) -> memoryview | None:
        """Return the next bytes; empty at the end of the stream, and None if none are waiting."""
        try:
            return self._buffer[: side.socket.recv_into(self._buffer)]
        except BlockingIOError:
            return None
        except OSError:
            side.is_reset = True
            return self._buffer[:0]

    def _read(self, side: _Side) -> None:
        connection = side.connection
        if (data := self._receive(side)) is None:
            return
        if not data:
            self._end_of_stream(side)
        elif connection.backend is None:
            self._select_channel(connection, data)
        elif connection.authenticated or self._follow_handshake(side, data):
            self._write(connection.backend if side is connection.client else connection.client, data)

    def _write(self, side: _Side, data: memoryview) -> None:
        try:
            sent = side.socket.send(data)
        except BlockingIOError:
            sent = 0
        except OSError:  # the peer has closed, but what it sent before that must still be read
            sent = len(data)
            side.is_reset = True
        side.unsent = data[sent:] if data is side.unsent else memoryview(bytes(data[sent:]))
        if side.connection.authenticated and not side.is_reset:  # a revoked client must not stay by sending
            # libzmq closes silent connections, but the relay cannot see that while it waits for the client.
            side.connection.deadline = (
                time.monotonic() + DEAD_CONNECTION_SECONDS if side.connection.client.unsent else math.inf
            )

    def _select_channel(self, connection: _Connection, data: memoryview) -> None:
        connection.received += data
        signature = connection.received[:SIGNATURE_BYTES]
        may_match = any(each.startswith(signature) for each in CHANNELS)  # the signature may still be incomplete
        if not may_match or len(connection.received) > HANDSHAKE_BYTES:
            self._drop(connection, "unknown_protocol")
        elif signature in CHANNELS:
            try:
                connection.backend = _Side(socket.socket(socket.AF_UNIX), connection)
                connection.backend.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SLICE_BYTES)
                connection.backend.socket.connect(self._backends[CHANNELS[signature]])
                connection.client.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            except OSError:  # the backend is overloaded or being reopened; the client will retry
                self._drop(connection, "busy")
            else:
                self._write(connection.backend, memoryview(connection.received))

    def _follow_handshake(self, side: _Side, data: memoryview) -> bool:
        """Track the handshake as `data` arrives from `side`, and return whether the connection is still open."""
        connection = side.connection
        if side is connection.client:
            connection.received += data
        else:
            connection.sent += data
        if handshake_result(connection.sent) == "accepted":
            connection.authenticated = True
            connection.received = b""
            connection.sent = b""
            self._unauthenticated.discard(connection.host, connection)
            if connection.host not in self._known_hosts and len(self._known_hosts) < HOSTS_REMEMBERED:
                self._known_hosts.add(connection.host)  # health checks reconnect every few seconds
                log.info("client_connected", peer=connection.host, port=connection.port)
        elif max(len(connection.received), len(connection.sent)) > HANDSHAKE_BYTES:
            self._drop(connection, "unknown_protocol")
        return connection in self.connections

    def _end_of_stream(self, side: _Side) -> None:
        connection = side.connection
        if connection.backend is not None and not connection.authenticated:
            is_closed_by_broker = side is connection.backend and not side.is_reset
            if is_closed_by_broker and is_hello_unanswered(connection.received, connection.sent):
                # libzmq hangs up on a HELLO for a different key. To the client, that would look like an eviction.
                self._write(connection.client, memoryview(FOREIGN_WELCOME))
            rejected = handshake_result(connection.sent) == "rejected"
            self._drop(connection, "unknown_key" if rejected else "handshake_failed")
        elif connection.backend is not None and side is connection.client:
            # After a full close, libzmq would discard what it has not read yet because its queue is full.
            side.at_eof = True
            with suppress(OSError):
                connection.backend.socket.shutdown(socket.SHUT_WR)
        else:
            self._close(connection)

    def _update(self, connection: _Connection) -> None:
        """Tell the selector whether each of the connection's sockets now waits to read, to write, or both."""
        if connection in self.connections:
            for side, other in zip(connection.sides, reversed(connection.sides), strict=True):
                can_read = not side.at_eof and not other.unsent  # backpressure: wait until the other side has caught up
                events = selectors.EVENT_READ if can_read else 0
                if side.unsent:
                    events |= selectors.EVENT_WRITE
                self._register(side, events)

    def _register(self, side: _Side, events: int) -> None:
        if events != side.events:
            if side.events:
                self._selector.unregister(side.socket)
            if events:
                self._selector.register(side.socket, events, side)
            side.events = events

    def _close(self, connection: _Connection) -> None:
        self.connections.remove(connection)
        self._unauthenticated.discard(connection.host, connection)
        self._register(connection.client, 0)
        connection.client.socket.close()
        if (backend := connection.backend) is not None:
            with suppress(OSError):
                backend.socket.shutdown(socket.SHUT_WR)
            self._closing.add(backend)
            self._register(backend, selectors.EVENT_READ)

    def _finish_closing(self, backend: _Side) -> None:
        if (data := self._receive(backend)) is not None and not data:
            self._closing.remove(backend)
            self._register(backend, 0)
            backend.socket.close()

    def _drop(self, connection: _Connection, reason: str) -> None:
        self._close(connection)
        self.dropped[reason] += 1
        self._unlogged_reasons[reason] += 1
        if len(self._unlogged_hosts) < HOSTS_REMEMBERED:
            self._unlogged_hosts[connection.host] += 1

    def _log_drops(self, now: float) -> None:
        if not self._unlogged_reasons or now - self._logged_at < LOG_SECONDS:
            return
        log.warning("connections_dropped", peers=dict(self._unlogged_hosts.most_common(5)), **self._unlogged_reasons)
        if self._unlogged_reasons["broker_full"]:
            log.warning(
                "broker_full",
                message=f"all {self._max_connections} connections are in use, and each learner needs four; raise "
                "--max-connections and the open file limit (ulimit -n)",
            )
        self._logged_at = now
        self._unlogged_reasons.clear()
        self._unlogged_hosts.clear()


def _listen(host: str, port: int) -> socket.socket:
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as cause:
        raise SettingError(f"--host {host} is not an address of this machine: {cause}") from cause
    family, *_, address = min(found, key=lambda entry: entry[0] != socket.AF_INET)
    try:
        listener = socket.create_server(
            address, family=family, backlog=socket.SOMAXCONN, dualstack_ipv6=family == socket.AF_INET6
        )
    except OSError as cause:
        if cause.errno == errno.EADDRINUSE:
            raise SettingError(
                f"port {port} is in use on {host}; choose a different --port, or use the broker that is listening "
                "there, since one broker can serve any number of runs"
            ) from cause
        raise SettingError(f"cannot listen on {host} port {port}: {cause}; check --host and --port") from cause
    listener.setblocking(False)
    return listener
