"""Messages and tensors between rank 0 of a learner and another process.

Neither torch's collectives nor its backends are used: a thread that waits in one of them when the interpreter exits
would abort the process.
"""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from typing import Any
from weakref import WeakSet

import msgpack
import torch
from torch import Tensor

from ...common.errors import PeerLost
from ...common.tensors.flat_vectors import bytes_of

SILENT_SECONDS = 120
"""A host that answers nothing for this long is lost."""
READ_AHEAD = 4096
"""Bytes that are read at once: a whole message, except for tensors."""


class Stream:
    """Messages to and from one other process, each with its length in front. Raises PeerLost once that has ended."""

    def __init__(self, connection: socket.socket, rank: int) -> None:
        """rank: of the other process."""
        if connection.family != socket.AF_UNIX:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in _TCP_OPTIONS.items():
                if hasattr(socket, option):  # not on every system
                    connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
        connection.settimeout(None)
        self._connection, self._rank, self._ahead = connection, rank, b""
        _open.add(self)

    def send(self, message: Any) -> None:
        """Send a value of msgpack's types."""
        content = msgpack.packb(message)
        self._send(len(content).to_bytes(8, "little") + content)

    def receive(self, timeout_seconds: float | None = None) -> Any:
        """The next message, with tuples for lists. Raises PeerLost as well if it does not arrive in time."""
        if timeout_seconds != self._connection.gettimeout():
            with suppress(OSError):  # it is closed, as reading finds out
                self._connection.settimeout(timeout_seconds)
        content = self._receive(int.from_bytes(self._receive(8), "little"))
        return msgpack.unpackb(content, use_list=False, strict_map_key=False)

    def send_tensor(self, tensor: Tensor) -> None:
        """Send the values of a flat host tensor, whose size the receiver knows."""
        if tensor.numel():
            self._send(bytes_of(tensor))

    def receive_tensor(self, tensor: Tensor) -> None:
        """Overwrite a flat host tensor with those values."""
        if tensor.numel():
            self._fill(tensor.view(torch.uint8).numpy().data)  # never that of a copy

    def close(self) -> None:
        """End the connection; the other side, and a thread that waits here, get PeerLost."""
        with suppress(OSError):
            self._connection.shutdown(socket.SHUT_RDWR)
        self._connection.close()

    def leave_to_parent(self) -> None:
        """This process is a fork of the one that trains, which stays connected."""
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
                    place[:size], self._ahead = ahead[:size], ahead[size:]
                if not size:
                    raise self._lost()
                place = place[size:]
        except OSError as error:
            seconds = self._connection.gettimeout()
            if isinstance(error, TimeoutError) and seconds is not None:
                raise PeerLost(
                    f"rank {self._rank} of this learner did not answer within {seconds:g} s; all its processes must "
                    "make the same calls of the session"
                ) from error
            raise self._lost() from error

    def _lost(self) -> PeerLost:
        return PeerLost(
            f"rank {self._rank} of this learner has ended or left the run, and the others cannot train without it; "
            "torchrun --max-restarts=N starts all of them again"
        )


_TCP_OPTIONS = {
    "TCP_KEEPIDLE": SILENT_SECONDS // 4,
    "TCP_KEEPINTVL": SILENT_SECONDS // 4,
    "TCP_KEEPCNT": 3,
    "TCP_USER_TIMEOUT": 1000 * SILENT_SECONDS,
}
"""The first three for a side that only receives, the last one for data that is never confirmed."""
_open: WeakSet[Stream] = WeakSet()


def _leave_to_parent() -> None:
    """Or the other side would not notice the parent's end while a forked process lives, as a DataLoader's worker."""
    for stream in list(_open):
        stream.leave_to_parent()


os.register_at_fork(after_in_child=_leave_to_parent)
