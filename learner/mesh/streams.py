"""Streams that carry messages and tensors between rank 0 of a learner and another rank.

Neither torch's collectives nor its backends are used: a thread that waits in one of them when the interpreter exits
would abort the process.
"""

from __future__ import annotations

import mmap
import os
import socket
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from typing import Any
from weakref import WeakSet

import msgpack
import torch
from torch import Tensor

from ...common.errors import PeerLost
from ...common.net.frames import pack
from ...common.tensors.flat_vectors import bytes_of, new_vector

SILENT_SECONDS = 120
"""A host that is silent for this long is considered lost."""
READ_AHEAD = 4096
"""Size of one buffered read from the socket, in bytes. It usually covers a whole message other than a tensor."""


class Stream:
    """A stream of length-prefixed messages to and from one other rank. Raises PeerLost once it is closed."""

    def __init__(self, connection: socket.socket, rank: int) -> None:
        """`rank` is the peer's rank."""
        if connection.family != socket.AF_UNIX:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in _TCP_OPTIONS.items():
                if hasattr(socket, option):  # not on every system
                    connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
        connection.settimeout(None)
        self._connection = connection
        self._rank = rank
        self._ahead = b""
        _open.add(self)

    def send(self, message: Any) -> None:
        """Send a value of msgpack's types. Records arrive as maps."""
        content = pack(message)
        self._send(len(content).to_bytes(8, "little") + content)

    def receive(self, timeout_seconds: float | None = None) -> Any:
        """Return the next message, with lists as tuples. Raise PeerLost if it does not arrive in time."""
        if timeout_seconds != self._connection.gettimeout():
            with suppress(OSError):  # if the socket is closed, the read below reports it
                self._connection.settimeout(timeout_seconds)
        content = self._receive(int.from_bytes(self._receive(8), "little"))
        return msgpack.unpackb(content, use_list=False, strict_map_key=False)

    def send_tensor(self, tensor: Tensor) -> None:
        """Send the values of a flat host tensor, whose size the receiver knows."""
        if tensor.numel():
            self._send(bytes_of(tensor))

    def receive_tensor(self, tensor: Tensor) -> None:
        """Receive the values from `send_tensor` into a flat host tensor."""
        if tensor.numel():
            self._fill(tensor.view(torch.uint8).numpy().data)  # a view, so this fills the tensor itself

    def receive_broadcast(self, size: int) -> Tensor:
        """Return the `size` bytes from `broadcast` as a uint8 vector."""
        if not self.shares_memory(size):
            content = new_vector(size, torch.uint8)
            self.receive_tensor(content)
            return content
        self.send(None)  # only now may the descriptor be sent: reading ahead would discard it
        try:
            _, descriptors, *_ = socket.recv_fds(self._connection, 1, 1)
        except OSError as error:
            raise self._lost() from error
        if not descriptors:
            raise self._lost()
        with open(descriptors[0], "rb") as file:  # noqa: PTH123 it has no path
            return torch.frombuffer(mmap.mmap(file.fileno(), size, access=mmap.ACCESS_COPY), dtype=torch.uint8)

    def send_descriptor(self, descriptor: int) -> None:
        """Pass a file to the peer's `receive_broadcast`."""
        self.receive()
        try:
            socket.send_fds(self._connection, [b"\0"], [descriptor])
        except OSError as error:
            raise self._lost() from error

    def shares_memory(self, size: int) -> bool:
        """Return whether a broadcast of `size` bytes reaches the peer through shared memory. Both sides agree."""
        return size > READ_AHEAD and self._connection.family == socket.AF_UNIX and hasattr(os, "memfd_create")

    def close(self) -> None:
        """Close the connection. The peer, and any thread that is waiting on it, get PeerLost."""
        with suppress(OSError):
            self._connection.shutdown(socket.SHUT_RDWR)
        self._connection.close()

    def leave_to_parent(self) -> None:
        """Drop the descriptor in a forked child, without disturbing the parent's connection."""
        if (descriptor := self._connection.detach()) >= 0:
            os.close(descriptor)

    def _send(self, content: bytes | memoryview) -> None:
        try:
            self._connection.sendall(content)
        except OSError as error:
            raise self._lost() from error

    def _receive(self, size: int) -> bytearray:
        content = bytearray(size)
        self._fill(memoryview(content))
        return content

    def _fill(self, place: memoryview) -> None:
        try:
            while place:
                if not self._ahead and len(place) >= READ_AHEAD:
                    size = self._connection.recv_into(place)
                else:
                    ahead = self._ahead or self._connection.recv(READ_AHEAD)
                    size = min(len(ahead), len(place))
                    place[:size] = ahead[:size]
                    self._ahead = ahead[size:]
                if not size:
                    raise self._lost()
                place = place[size:]
        except OSError as error:
            seconds = self._connection.gettimeout()
            if isinstance(error, TimeoutError) and seconds is not None:
                raise PeerLost(
                    f"rank {self._rank} of this learner did not answer within {seconds:g} s; all ranks must make the "
                    "same session calls"
                ) from error
            raise self._lost() from error

    def _lost(self) -> PeerLost:
        return PeerLost(
            f"rank {self._rank} of this learner has exited or left the run, and the others cannot train without it; "
            "torchrun --max-restarts=N restarts all ranks"
        )


def broadcast(streams: Iterable[Stream], content: Tensor) -> None:
    """Send a uint8 vector to several ranks. It is copied only once for all the ranks on this host."""
    with ExitStack() as stack:
        file = None
        for stream in streams:
            if not stream.shares_memory(len(content)):
                stream.send_tensor(content)
                continue
            if file is None:
                file = stack.enter_context(open(os.memfd_create("diloco-update"), "wb"))  # noqa: PTH123 it has no path
                file.write(bytes_of(content))
                file.flush()
            stream.send_descriptor(file.fileno())


_TCP_OPTIONS = {
    "TCP_KEEPIDLE": SILENT_SECONDS // 4,
    "TCP_KEEPINTVL": SILENT_SECONDS // 4,
    "TCP_KEEPCNT": 3,
    "TCP_USER_TIMEOUT": 1000 * SILENT_SECONDS,
}
"""Socket options that detect a dead peer: keepalives while idle, and a timeout for unacknowledged data."""
_open: WeakSet[Stream] = WeakSet()


def _leave_to_parent() -> None:
    """Drop all streams in a forked child, such as a DataLoader worker, so that peers notice when the parent exits."""
    for stream in list(_open):
        stream.leave_to_parent()


os.register_at_fork(after_in_child=_leave_to_parent)
