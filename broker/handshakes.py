"""Decisions about connections that have not authenticated yet. No sockets."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Generic, Literal, TypeVar

GREETING_BYTES = 64
LONG_FRAME = 0x02

T = TypeVar("T", bound=Hashable)


def handshake_result(sent: bytes) -> Literal["accepted", "rejected", "pending"]:
    """Return the state of a ZMTP handshake (RFC 23), given all bytes that the broker has sent on the connection.

    With keys, libzmq sends READY only after the authenticator has accepted the client's key. The client's own bytes are
    never parsed.
    """
    at = GREETING_BYTES
    while at < len(sent):
        body = at + (9 if sent[at] & LONG_FRAME else 2)
        if sent.startswith(b"\x05READY", body):
            return "accepted"
        if sent.startswith(b"\x05ERROR", body):
            return "rejected"
        at = body + int.from_bytes(sent[at + 1 : body])
    return "pending"


class EvictionQueue(Generic[T]):
    """Unauthenticated connections, grouped by host so that a flood evicts its own connections first."""

    def __init__(self) -> None:
        self._by_host: dict[str, dict[T, None]] = {}

    def add(self, host: str, connection: T) -> None:
        self._by_host.setdefault(host, {})[connection] = None

    def discard(self, host: str, connection: T) -> None:
        connections = self._by_host.get(host, {})
        connections.pop(connection, None)
        if not connections:
            self._by_host.pop(host, None)

    def victim(self) -> T | None:
        """Return the oldest connection of the host that has the most, or None if the queue is empty."""
        return next(iter(max(self._by_host.values(), key=len, default=())), None)
