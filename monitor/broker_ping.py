"""`diloco doctor`: round trip through the broker on both planes. Serves as a health check, so it starts quickly
and does not import torch.
"""

from __future__ import annotations

import random
import secrets
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import zmq

from ..common.config import check_bounds, check_name
from ..common.errors import PeerLost
from ..common.net.auth_keys import held_key, run_of
from ..common.net.messages import MAX_COUNT, Beat, Ping, Plane, beat_topic, prefix
from ..common.net.sockets import (
    CONTROL_MESSAGES,
    Address,
    PublishSocket,
    SubscribeSocket,
    check_sockets,
    refusal_of,
    unresolved_of,
)

INTERVAL_SECONDS = 0.1
"""A ping sent before the broker has the subscription is lost, so it is repeated."""
POLL_SECONDS = 0.02
NUMBERS = random.SystemRandom()


def ping(
    address: str, *, key: Path | None = None, run: str = "", wants_beat: bool = False, timeout_seconds: float = 5.0
) -> str:
    """One line for each broker in `address`, with its round-trip times or its problem.

    wants_beat: also wait for a Beat of `run`, or of the key's run, or of any run. SettingError for a wrong argument,
    PeerLost if something is missing at every broker after `timeout_seconds`; it says what, and why if known.
    """
    check_bounds("timeout_seconds", timeout_seconds, above=0)
    if run:
        check_name("--run", run)
    places = Address.parse_list(address)
    ping_one = partial(_ping_one, key=key, run=run, wants_beat=wants_beat, timeout_seconds=timeout_seconds)
    if len(places) == 1:
        return ping_one(places[0])
    with ThreadPoolExecutor(len(places)) as threads:
        results = {place: threads.submit(ping_one, place) for place in places}
    lines = []
    for place, result in results.items():
        try:
            lines.append(f"{place}: {result.result()}")
        except PeerLost as error:
            lines.append(str(error))
    if all(result.exception() for result in results.values()):
        raise PeerLost("; ".join(lines))
    return "\n".join(lines)


def _ping_one(parsed: Address, *, key: Path | None, run: str, wants_beat: bool, timeout_seconds: float) -> str:
    address, held = str(parsed), held_key(key)
    run = run_of(held, run, key)
    check_sockets("a ping", 4)
    with zmq.Context[zmq.Socket[bytes]](io_threads=1) as context:
        up = {
            Plane.CONTROL: PublishSocket(context, parsed.control_in, hwm_messages=CONTROL_MESSAGES, key=held),
            Plane.BULK: PublishSocket(context, parsed.bulk_in, hwm_messages=CONTROL_MESSAGES, key=held),
        }
        down = {
            Plane.CONTROL: SubscribeSocket(context, parsed.control_out, hwm_messages=CONTROL_MESSAGES, key=held),
            Plane.BULK: SubscribeSocket(context, parsed.bulk_out, hwm_messages=CONTROL_MESSAGES, key=held),
        }
        name = held.name if held is not None else f"ping-{secrets.token_hex(4)}"
        trip = _RoundTrip(up, down, run or "ping", name)
        try:
            if wants_beat:
                down[Plane.CONTROL].subscribe(beat_topic(run))
            until = time.monotonic() + timeout_seconds
            while (missing := trip.missing(wants_beat=wants_beat)) and time.monotonic() < until:
                trip.poll()
        finally:
            context.destroy(linger=0)
    if missing:
        why = refusal_of(trip.endpoints, address, key) or unresolved_of(trip.endpoints)
        raise PeerLost(f"{why or missing.format(address=address)} (waited {timeout_seconds:g} s)")
    return trip.summary()


class _RoundTrip:
    """Pings on both planes, repeated on each until one has returned."""

    def __init__(self, up: dict[Plane, PublishSocket], down: dict[Plane, SubscribeSocket], run: str, name: str) -> None:
        self.up, self.down, self.run, self.name = up, down, run, name
        self.endpoints = [*up.values(), *down.values()]
        self.seconds: dict[Plane, float] = {}
        self.beat: Beat | None = None
        self._sent: dict[tuple[Plane, int], float] = {}
        self._due = dict.fromkeys(Plane, 0.0)
        for downlink in down.values():
            downlink.subscribe(prefix(run, "ping", name))

    def poll(self) -> None:
        """Send the pings that are due and receive for up to POLL_SECONDS."""
        for endpoint in self.endpoints:
            endpoint.look()
        for plane, uplink in self.up.items():
            now = time.monotonic()
            if plane not in self.seconds and now >= self._due[plane]:
                number = NUMBERS.randrange(1, MAX_COUNT)
                if uplink.send(Ping(run=self.run, name=self.name, nonce=number)):
                    self._due[plane] = now + INTERVAL_SECONDS
                    self._sent[plane, number] = now
        zmq.select([endpoint.socket for endpoint in self.endpoints], [], [], POLL_SECONDS)
        for plane, downlink in self.down.items():
            while (message := downlink.receive()) is not None:
                if isinstance(message, Ping) and (plane, message.nonce) in self._sent:
                    self.seconds.setdefault(plane, time.monotonic() - self._sent[plane, message.nonce])
                elif isinstance(message, Beat):
                    self.beat = message

    def missing(self, *, wants_beat: bool) -> str:
        """What has not arrived yet, as a sentence with a placeholder for the address; "" if nothing is missing."""
        if not all(uplink.proven for uplink in self.up.values()) and len(self.seconds) < len(self.up):
            return "no broker answers at {address}; is it running, and is the address right?"
        lost = [plane.name.lower() for plane in self.up if plane not in self.seconds]
        if lost:
            planes = " and ".join(lost)
            return f"the broker at {{address}} answers, but no ping of {self.name} returned ({planes} plane)"
        if wants_beat and self.beat is None:
            which = "any run" if self.run == "ping" else f"run {self.run}"
            return f"the broker at {{address}} answers, but no beat of {which} arrived; is the syncer running?"
        return ""

    def summary(self) -> str:
        line = ", ".join(f"{plane.name.lower()} {1000 * self.seconds[plane]:.1f} ms" for plane in self.up)
        return line if self.beat is None else f"{line}, run {self.beat.run} {self.beat.state} at step {self.beat.t}"
