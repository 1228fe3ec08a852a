"""Finds the broker of the leading syncer in a list of brokers, by listening to the heartbeats at each of them."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial

import zmq

from ..config import HEARTBEAT_SECONDS, NAME_PATTERN, SILENT_HEARTBEATS
from ..errors import Malformed, ProtocolMismatch
from ..redaction import KeySource, is_invitation
from .auth_keys import Key
from .connection_monitor import Refusal
from .messages import Hello, SyncerHeartbeat, heartbeat_topic
from .sockets import CONTROL_MESSAGES, Address, Context, PublishSocket, SubscribeSocket, refusal_of

BATCH = 64
"""Maximum number of heartbeats read from one broker at a time, so that a flood cannot block the caller."""


@contextmanager
def contexts_for(addresses: Sequence[Address]) -> Iterator[dict[Address, Context]]:
    """Create a ZeroMQ context per broker, and close them and their sockets on exit.

    libzmq resolves host names in a context's I/O thread, so a slow lookup would stall the other brokers' traffic.
    """
    with ExitStack() as stack:
        contexts: dict[Address, Context] = {}
        for address in addresses:
            contexts[address] = zmq.Context(io_threads=1)
            stack.callback(contexts[address].destroy)
        yield contexts


class BrokerList:
    """Subscribes to heartbeats at several brokers.

    Args:
        contexts: From `contexts_for`.
        run: The run to listen to; empty for all runs.
        key: Used at all brokers.
    """

    def __init__(self, contexts: dict[Address, Context], run: str, key: Key | None) -> None:
        self.leader: Address | None = None
        """The broker of the syncer with the highest term, as of the last `leader_heartbeats`."""
        self.downlinks = {
            address: SubscribeSocket(context, address.control_out, hwm_messages=CONTROL_MESSAGES, key=key)
            for address, context in contexts.items()
        }
        for downlink in self.downlinks.values():
            downlink.subscribe(heartbeat_topic(run))
        self._contexts = contexts
        self._key = key
        self._uplinks: dict[Address, PublishSocket] = {}
        self.term = -1
        self.busy_at = -math.inf
        """When a syncer last said that it is reading or writing the model. Timeouts should count from then."""
        self._heard_at = -math.inf
        self._missed = 0
        """Heartbeats received from other brokers since the last one from the leading syncer's broker."""

    @property
    def has_leader(self) -> bool:
        """Whether heartbeats still arrive from the syncer that currently serves the run."""
        return time.monotonic() - self._heard_at < SILENT_HEARTBEATS * HEARTBEAT_SECONDS

    def introduce(self, name: str) -> None:
        """Answer each heartbeat of a different protocol with a Hello, so that its hub can report `name`'s version."""

        def answer(address: Address, topic: bytes, error: Malformed) -> None:
            run = topic.removeprefix(heartbeat_topic()).removesuffix(b"/").decode("ascii", "replace")
            if not (isinstance(error, ProtocolMismatch) and NAME_PATTERN.fullmatch(run)):
                return
            if address not in self._uplinks:
                context = self._contexts[address]
                self._uplinks[address] = PublishSocket(context, address.control_in, hwm_messages=1, key=self._key)
            hello = Hello(run=run, name=name, incarnation=1, role="observer", fingerprint="", bulk_connected=False)
            self._uplinks[address].send(hello)

        for address, downlink in self.downlinks.items():
            downlink.on_malformed = partial(answer, address)

    def wait(self, seconds: float) -> None:
        """Block until a message arrives, for at most `seconds`."""
        zmq.select([downlink.socket for downlink in self.downlinks.values()], [], [], seconds)

    def heartbeats(self) -> Iterator[tuple[Address, SyncerHeartbeat]]:
        """Yield the heartbeats that have arrived, with their brokers. Those of a busy syncer only set `busy_at`."""
        for address, downlink in self.downlinks.items():
            downlink.refresh()
            for _ in range(BATCH):
                if (message := downlink.receive()) is None:
                    break
                if not isinstance(message, SyncerHeartbeat):
                    continue
                if message.is_busy:
                    self.busy_at = time.monotonic()
                else:
                    yield address, message

    def leader_heartbeats(self, ignores: Callable[[SyncerHeartbeat], bool] = lambda _: False) -> list[SyncerHeartbeat]:
        """Update `leader` and return its new heartbeats, except those that the caller `ignores`. Requires a `run`."""
        heartbeats = []
        now = time.monotonic()
        for address, heartbeat in sorted(self.heartbeats(), key=lambda each: (-each[1].term, each[0] != self.leader)):
            # Two addresses may be different routes to one broker. After a pause of the syncer, either may deliver
            # first, which is no reason to drop the connections.
            self._missed = 0 if self.has_leader else self._missed + 1
            is_usable = address == self.leader or self._missed >= SILENT_HEARTBEATS
            is_from_leader = heartbeat.term > self.term or (heartbeat.term == self.term and is_usable)
            if not ignores(heartbeat) and is_from_leader:
                self.leader = address
                self.term = heartbeat.term
                self._heard_at = now
                heartbeats.append(heartbeat)
        return heartbeats

    def problems(self, key: KeySource | None) -> list[str]:
        """Return a message for each broker that rejects `key`, cannot be resolved, or has an incompatible syncer."""
        if is_invitation(key) and self.has_leader:
            return []
        found = (
            refusal_of([each], str(address), key) or each.route_problem or each.mismatch
            for address, each in self._relevant(key).items()
        )
        return list(dict.fromkeys(filter(None, found)))

    def rejection(self, key: KeySource | None) -> str:
        """Return why a broker rejects `key` or has an incompatible syncer; "" if none does."""
        routes = self._relevant(key).items()
        found = (refusal_of([each], str(address), key) or each.mismatch for address, each in routes)
        return next(filter(None, found), "")

    def _relevant(self, key: KeySource | None) -> dict[Address, SubscribeSocket]:
        """Return the connections whose problems should be reported to the user.

        An invitation's addresses lead to one broker, so those that reach it hide the others' problems. If none does, a
        relay's loopback address is ignored, because on this machine it may lead to an unrelated broker.
        """
        if not is_invitation(key):
            return self.downlinks
        routes = self.downlinks.items()
        ours = {address: each for address, each in routes if each.is_connected or each.refusal is Refusal.UNKNOWN_KEY}
        remote = {address: each for address, each in routes if address.host != "127.0.0.1"}
        return ours or remote or self.downlinks

    @property
    def all_refuse(self) -> bool:
        """Whether every broker rejects the connection or has an incompatible syncer, so that retrying cannot help."""
        return all(downlink.refusal is not None or downlink.mismatch for downlink in self.downlinks.values())

    def close(self) -> None:
        for connection in (*self.downlinks.values(), *self._uplinks.values()):
            connection.close()
