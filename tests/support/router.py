"""A TCP relay on loopback that fails as a home router does."""

from __future__ import annotations

import math
import select
import socket
import threading
from contextlib import suppress

from typing_extensions import Self


class Router:
    """Forwards connections from `address` to a port. Use it as a context manager."""

    def __init__(self, port: int) -> None:
        self._port, self._listener = port, socket.create_server(("127.0.0.1", 0))
        self.address = f"tcp://127.0.0.1:{self._listener.getsockname()[1]}"
        self.is_up = threading.Event()
        """While it is clear, no byte passes, and none is lost."""
        self.is_up.set()
        self.bytes_per_second = math.inf
        """The rate that all connections and both directions share."""
        self._peers: dict[socket.socket, socket.socket] = {}
        self._sockets = [self._listener]
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def forget_connections(self) -> None:
        """Stop forwarding the open connections, without closing them. New ones work."""
        self._peers = {}

    def _run(self) -> None:
        while not self._closed.is_set():
            peers = self._peers
            ready = select.select([self._listener, *peers], [], [], 0.05)[0] if self.is_up.wait(0.05) else []
            for source in ready if self.is_up.is_set() else ():
                if source is self._listener:
                    near, far = source.accept()[0], socket.create_connection(("127.0.0.1", self._port))
                    self._sockets += [near, far]
                    peers |= {near: far, far: near}
                elif source in peers and not self._forward(source, peers[source]):
                    peers.pop(other := peers.pop(source))
                    with suppress(OSError):
                        other.shutdown(socket.SHUT_RDWR)

    def _forward(self, source: socket.socket, target: socket.socket) -> bool:
        with suppress(OSError):
            target.sendall(data := source.recv(2**16))
            self._closed.wait(len(data) / self.bytes_per_second)
            return bool(data)
        return False

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closed.set()
        self._thread.join()
        for each in self._sockets:
            each.close()
