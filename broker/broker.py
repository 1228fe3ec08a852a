"""The broker. It has two planes, each with a socket pair and a thread, so that bulk traffic never starves control.

Publishers connect to `source` (XSUB) and receivers to `sink` (XPUB). The broker subscribes to everything, and a
publisher that reads this subscription knows that its path is open. Receivers' subscriptions are not propagated. A slow
receiver's queue is bounded by the high-water mark of `sink`; further messages are dropped, and the receiver sees a gap
in the sequence numbers. With keys, only key holders can connect, and each may send and receive only what its role
needs.
"""

from __future__ import annotations

import os
import secrets
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

import zmq

from ..common.config import CHUNK_BYTES, MESSAGE_BYTES, BrokerConfig
from ..common.log import get_logger
from ..common.net.auth_keys import KeyRing
from ..common.net.channels import Channel
from ..common.net.messages import Plane
from ..common.net.sockets import CONTROL_MESSAGES, Context, Socket, check_sockets, configure
from ..common.process.limits import file_limit, usable_cores
from .authenticator import Authenticator
from .authorized_forwarder import AuthorizedForwarder
from .forwarder import Forwarder
from .relay import SLICE_BYTES, Relay

log = get_logger("broker")

SUBSCRIPTION_BYTES = 1024
"""The largest frame a receiver may send: a subscription is one byte and a prefix of a topic. Handshakes need 500."""
BULK_IO_THREADS = min(8, usable_cores())
"""libzmq I/O threads that copy and encrypt bulk messages, once per subscriber. New connections go to the least loaded
thread. The control plane has its own thread.
"""
CONTROL_AFFINITY = 1
BULK_AFFINITY = (2**BULK_IO_THREADS - 1) << 1
"""Bit masks of I/O threads: thread 0 serves the control plane, and all others the bulk plane."""
RESERVED_FILES = 64
FILES_PER_CONNECTION = 4
"""The limit on connections is at most (open-file limit - RESERVED_FILES) / FILES_PER_CONNECTION. A connection uses
three file descriptors; the fourth covers closed connections that libzmq has not released yet."""


class Broker:
    """Forwards messages between the clients of one TCP port, with a relay thread and a thread for each plane.

    `on_failure` is called, from a thread of the broker, when one of its threads fails; the caller then calls `stop`.
    """

    def __init__(self, config: BrokerConfig, on_failure: Callable[[], object] = lambda: None) -> None:
        self.config = config
        self._on_failure = on_failure
        self._planes: list[Forwarder] = []
        self._authenticator: Authenticator | None = None
        self._context: Context | None = None
        self._relay: Relay | None = None
        self._backends: dict[Channel, str] = {}

    def start(self) -> None:
        """Open the port and start forwarding. Raises SettingError if the port is in use or a key is unreadable."""
        ring = None if self.config.keys is None else KeyRing(self.config.keys)
        io_threads = 1 + BULK_IO_THREADS
        check_sockets("the broker", 10, io_threads=io_threads, threads=5)
        self._context = zmq.Context(io_threads=io_threads)
        try:
            self._relay = Relay(
                self.config.host, self.config.port, self._backends, self._max_connections(), self._on_failure
            )
            if ring is not None:
                self._authenticator = Authenticator(self._context, ring, self._on_failure, self.reconnect)
            for plane in Plane:
                self._planes.append(self._plane(plane))
        except BaseException:
            for opened in self._planes:
                opened.close()
            self._planes = []
            self._end()
            raise
        if self._authenticator is not None:
            self._authenticator.start()
        for thread in (*self._planes, self._relay):
            thread.start()

    def reconnect(self) -> None:
        """Close all connections and listen again. ZeroMQ cannot close a single connection."""
        for plane in self._planes:
            plane.reopen()

    def stop(self) -> None:
        """Stop both planes and release the port. Queued messages are still sent during the linger time."""
        for plane in self._planes:
            plane.stop()
        self.join()

    def join(self, timeout_seconds: float | None = None) -> None:
        """Wait until both planes have exited, after `stop` or a failure."""
        for plane in self._planes:
            plane.join(timeout_seconds)
        if not any(plane.is_alive() for plane in self._planes):
            self._end()

    def _end(self) -> None:
        if self._authenticator is not None:
            self._authenticator.stop()
        if self._context is not None:
            self._context.destroy(linger=0)  # closes sockets of a failed thread, too
        if self._relay is not None:
            self._relay.stop()

    def in_use(self) -> bool:
        """Return whether any client has been active since the last call. Pings do not count.

        False until a run has sent a message, since a health check may subscribe long before the syncer has started.
        """
        used = [plane.in_use() for plane in self._planes]  # no short circuit: each call resets its plane's flag
        return any(used) and any(plane.has_served for plane in self._planes)

    @property
    def failure(self) -> BaseException | None:
        """The exception of a failed thread, or None."""
        threads = (*self._planes, self._authenticator, self._relay)
        return next((each.failure for each in threads if each is not None and each.failure is not None), None)

    def counters(self) -> dict[str, dict[str, Any]]:
        """Return, per plane, the forwarded messages and bytes, the drops by reason, and the number of subscriptions.

        Under "connections": the number of open connections, and the dropped ones by reason.
        """
        relay = self._relay
        connections = {} if relay is None else {"open": len(relay.connections), "dropped": dict(relay.dropped)}
        return {"connections": connections} | {
            plane.plane.name.lower(): {
                "messages": plane.messages,
                "bytes": plane.bytes,
                "subscriptions": len(plane.subscriptions.live),
                "dropped": dict(plane.dropped),
            }
            for plane in self._planes
        }

    def _max_connections(self) -> int:
        possible = max(len(Channel), (file_limit() - RESERVED_FILES) // FILES_PER_CONNECTION)
        if possible < self.config.max_connections:
            log.info("connections_limited", max_connections=possible, why="the open file limit (ulimit -n)")
        return min(possible, self.config.max_connections)

    def _plane(self, plane: Plane) -> Forwarder:
        open_pair = partial(self._open_pair, plane)
        if self._authenticator is None:
            return Forwarder(plane, open_pair, self._on_failure)
        return AuthorizedForwarder(plane, open_pair, self._on_failure, self._authenticator)

    def _open_pair(self, plane: Plane) -> tuple[Socket, Socket]:
        """Bind and return a plane's sockets (for publishers, for subscribers), and route new clients to them."""
        made: list[Socket] = []
        bulk = plane is Plane.BULK
        try:
            for kind, channel, frame_bytes in (
                (zmq.XSUB, Channel.BULK_IN if bulk else Channel.CONTROL_IN, MESSAGE_BYTES),
                (zmq.XPUB, Channel.BULK_OUT if bulk else Channel.CONTROL_OUT, SUBSCRIPTION_BYTES),
            ):
                assert self._context is not None  # noqa: S101 planes are made after it
                made.append(socket := self._context.socket(kind))
                messages = self.config.queue_mib * 2**20 // CHUNK_BYTES if bulk else CONTROL_MESSAGES
                configure(socket, hwm_messages=messages, message_bytes=frame_bytes)
                socket.setsockopt(zmq.AFFINITY, BULK_AFFINITY if bulk else CONTROL_AFFINITY)
                if kind == zmq.XPUB:  # report each subscription, not only the first one to a prefix
                    socket.setsockopt(zmq.XPUB_VERBOSE if self._authenticator is None else zmq.XPUB_MANUAL, 1)
                if self._authenticator is not None:
                    self._authenticator.lock(socket)
                socket.setsockopt(zmq.SNDBUF, SLICE_BYTES)
                self._backends[channel] = _bind(socket)
        except BaseException:
            for each in made:
                each.close(0)
            raise
        source, sink = made
        return source, sink


def _bind(socket: Socket) -> str:
    """Bind `socket` to a new Unix address, and return that address in the form that `socket.connect` takes."""
    if sys.platform == "linux":  # an abstract address needs no writable folder, and a kill leaves no file behind
        name = f"diloco-{secrets.token_hex(8)}"
        socket.setsockopt(zmq.IPC_FILTER_PID, os.getpid())  # any local user could bypass the relay's limits
        socket.bind(f"ipc://@{name}")
        return f"\0{name}"
    socket.bind("ipc://*")
    return socket.getsockopt_string(zmq.LAST_ENDPOINT).removeprefix("ipc://")
