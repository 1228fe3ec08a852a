"""A rejected client learns why, and connects as soon as it is accepted. libzmq by itself does neither."""

from __future__ import annotations

import contextlib
import socket as network
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.broker.broker import Broker
from decoupled_diloco.common.config import BrokerConfig
from decoupled_diloco.common.errors import PeerLost, Refused
from decoupled_diloco.common.net.auth_keys import Key, Role, new_key, revoke
from decoupled_diloco.common.net.channels import Channel, Endpoint
from decoupled_diloco.common.net.connection_monitor import ABORTED_HANDSHAKES, MECHANISM, VERSION, Refusal, mechanism_of
from decoupled_diloco.common.net.messages import Ping, heartbeat_topic, prefix
from decoupled_diloco.common.net.sockets import Address, BrokerConnection, PublishSocket, SubscribeSocket, refusal_of
from decoupled_diloco.learner.net.discovery import discover
from decoupled_diloco.syncer.transport import Transport
from deployment import join_deployed
from facts import assert_mentions, raises_with
from torch import nn
from transport import context, free_port
from waiting import wait_for, with_growing_timeout


@dataclass
class Place:
    """A folder of a broker's keys, and of the files that its clients hold."""

    path: Path

    def new(self, role: Role = "learner", name: str = "a", *, broker: str = "keys") -> Path:
        key = new_key(self.path / broker, role=role, run="r", name=name)
        file = self.path / f"{broker}-{name}.key"
        key.save(file)
        return file

    def revoke(self, name: str, role: Role = "learner") -> None:
        revoke(self.path / "keys", role=role, run="r", name=name)


@pytest.fixture
def place(tmp_path: Path) -> Place:
    return Place(tmp_path)


@contextlib.contextmanager
def broker(port: int, keys: Path | None = None) -> Iterator[Address]:
    running = Broker(BrokerConfig(port=port, keys=keys))
    running.start()
    try:
        yield Address("127.0.0.1", port)
    finally:
        running.stop()


@contextlib.contextmanager
def keyed(place: Place) -> Iterator[Address]:
    place.new("syncer", "s")
    with broker(free_port(), place.path / "keys") as address:
        yield address


@contextlib.contextmanager
def lines(address: Address, file: Path | None) -> Iterator[list[BrokerConnection]]:
    """All four, as a client has them."""
    key = None if file is None else Key.load(file)
    with context() as made:
        yield [
            PublishSocket(made, address.control_in, hwm_messages=100, key=key),
            PublishSocket(made, address.bulk_in, hwm_messages=100, key=key),
            SubscribeSocket(made, address.control_out, hwm_messages=100, key=key),
            SubscribeSocket(made, address.bulk_out, hwm_messages=100, key=key),
        ]


def looked(what: list[BrokerConnection]) -> bool:
    for line in what:
        line.refresh()
    return True


def wait_for_refusal(what: list[BrokerConnection], refusal: Refusal | None) -> None:
    def told() -> bool:
        looked(what)
        uplinks = [line for line in what if isinstance(line, PublishSocket)]
        for uplink in uplinks:
            uplink.read_subscriptions()
        let_in = all(uplink.is_connected for uplink in uplinks)
        return all(line.refusal is refusal for line in what) and (refusal is not None or let_in)

    wait_for(told, f"all four lines: {refusal}")


def test_without_a_key_one_is_asked_for(place: Place) -> None:
    with keyed(place) as address, lines(address, None) as mine:
        wait_for_refusal(mine, Refusal.WANTS_KEY)
        said = refusal_of(mine, str(address), None)
        assert_mentions(said, address, "--key FILE", "DILOCO_KEY", "learner.key", "diloco keys new")


def test_a_key_is_not_wanted_where_nobody_has_one(place: Place) -> None:
    with broker(free_port()) as address, lines(address, place.new()) as mine:
        wait_for_refusal(mine, Refusal.TAKES_NO_KEYS)
        assert_mentions(refusal_of(mine, str(address), Path("FILE")), address, "omit --key FILE", "--keys")


def test_an_unknown_key_is_refused_and_taken_once_it_is_known(place: Place) -> None:
    with keyed(place) as address:
        file = place.new()
        grant = next((place.path / "keys" / "grants").glob("r.learner.a.json"))
        aside = grant.rename(place.path / "aside")
        with lines(address, file) as mine:
            wait_for_refusal(mine, Refusal.UNKNOWN_KEY)
            said = refusal_of(mine, str(address), file)
            assert_mentions(said, address, file, "unknown", "revoked")
            aside.rename(grant)
            wait_for_refusal(mine, None)
            assert comes_back(mine)


def test_a_key_of_another_broker_is_distinguished_from_one_that_is_unknown(place: Place) -> None:
    with keyed(place) as address, lines(address, place.new(broker="elsewhere")) as mine:
        wait_for_refusal(mine, Refusal.OTHER_BROKER)
        assert_mentions(refusal_of(mine, str(address), Path("FILE")), address, "FILE", "learner.key")


def test_a_refusal_is_forgotten_when_the_broker_has_gone_or_has_changed_its_mind(place: Place) -> None:
    port, file = free_port(), place.new()
    with lines(Address("127.0.0.1", port), file) as mine:
        with broker(port):
            wait_for_refusal(mine, Refusal.TAKES_NO_KEYS)
        wait_for(lambda: looked(mine) and not any(line.refusal for line in mine), "nobody is there to refuse")
        with broker(port, place.path / "keys"):
            wait_for_refusal(mine, None)
            assert comes_back(mine)


def test_a_client_that_holds_a_good_key_continues_when_another_one_is_revoked(place: Place) -> None:
    with keyed(place) as address, lines(address, place.new()) as mine, lines(address, place.new(name="b")) as other:
        wait_for_refusal(mine, None)
        wait_for_refusal(other, None)
        place.revoke("b")
        wait_for_refusal(other, Refusal.UNKNOWN_KEY)
        wait_for_refusal(mine, None)
        assert comes_back(mine)


def comes_back(mine: list[BrokerConnection]) -> bool:
    """What is said on each plane is heard on it: the downlinks' subscriptions have arrived as well."""
    for plane in (0, 1):
        up, down = mine[plane], mine[2 + plane]
        assert isinstance(up, PublishSocket)
        assert isinstance(down, SubscribeSocket)
        down.subscribe(prefix("r", "ping", "a"))

        def heard(up: PublishSocket = up, down: SubscribeSocket = down) -> bool:
            up.refresh()
            down.refresh()
            up.send(Ping(run="r", name="a", nonce=1))
            return bool(down.socket.poll(100)) and down.receive() is not None

        wait_for(heard, f"a ping on plane {plane} comes back")
    return True


@pytest.mark.parametrize("with_key", [False, True])
def test_something_that_hangs_up_on_everybody_is_no_broker_that_refuses(place: Place, *, with_key: bool) -> None:
    with hangs_up() as (address, calls), lines(address, place.new() if with_key else None) as mine:
        wait_for(lambda: looked(mine) and len(calls) > 3 * len(mine) * ABORTED_HANDSHAKES, "it hung up often")
        assert refusal_of(mine, str(address), None) == ""


def test_a_broker_is_asked_what_it_wants_where_it_hangs_up_before_that_is_heard(place: Place) -> None:
    with keyed(place) as address:
        assert {mechanism_of(e) for e in endpoints(address)} == {"CURVE"}
        with cuts_handshakes(address) as (proxy, _), lines(proxy, None) as mine:
            wait_for_refusal(mine, Refusal.WANTS_KEY)
    with broker(free_port()) as address:
        assert {mechanism_of(e) for e in endpoints(address)} == {"NULL"}
        with cuts_handshakes(address) as (proxy, _), lines(proxy, place.new()) as mine:
            wait_for_refusal(mine, Refusal.TAKES_NO_KEYS)
    assert mechanism_of(Address("127.0.0.1", free_port()).control_in) == ""


def test_handshakes_that_a_load_balancer_or_a_flood_cut_are_no_refusal(place: Place) -> None:
    with keyed(place) as address, cuts_handshakes(address) as (proxy, probes), lines(proxy, place.new()) as mine:

        def has_read_two_answers() -> bool:
            looked(mine)
            assert {line.refusal for line in mine} == {None}
            # A connection probes again only after it has read the previous answer.
            return all(probes.count(channel) >= 3 for channel in Channel)

        wait_for(has_read_two_answers, "each connection probes the broker repeatedly")


def endpoints(address: Address) -> list[Endpoint]:
    return [address.control_in, address.control_out, address.bulk_in, address.bulk_out]


def test_discovery_and_syncer_say_why_they_wait(place: Place) -> None:
    with keyed(place) as address:
        wants_key = Refusal.WANTS_KEY.message(str(address), None)

        def check(seconds: float) -> None:
            with raises_with(Refused, wants_key, f"{seconds:g} s"):
                discover(str(address), timeout_seconds=seconds)
            with raises_with(Refused, wants_key, "me", f"{seconds:g} s"):
                join_deployed(
                    nn.Linear(2, 2), None, address=str(address), run="r", name="me", join_timeout_seconds=seconds
                )

        with_growing_timeout(check)
        file = place.new(broker="elsewhere", role="syncer", name="s")
        syncer = Transport(str(address), "r", lambda *_: None, file)
        try:

            def told() -> bool:
                syncer.wait(0.01)
                return Refusal.OTHER_BROKER.message(str(address), file) in syncer.problem[1]

            wait_for(told, "the syncer is told")
        finally:
            syncer.close()


def test_with_a_key_discovery_asks_for_heartbeats_of_its_run_alone(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[bytes] = []
    monkeypatch.setattr(SubscribeSocket, "subscribe", lambda _self, topic: asked.append(topic))
    with raises_with(PeerLost, "syncer", "run r"):
        discover(f"tcp://127.0.0.1:{free_port()}", timeout_seconds=0.1, key=place.new())
    assert asked == [heartbeat_topic("r")]


@contextlib.contextmanager
def hangs_up() -> Iterator[tuple[Address, list[Any]]]:
    """What takes every connection and closes it at once, as some do whose service behind them is away."""
    calls: list[Any] = []
    with serving(calls.append) as address:
        yield address, calls


@contextlib.contextmanager
def cuts_handshakes(target: Address) -> Iterator[tuple[Address, list[Channel]]]:
    """A proxy that cuts every handshake, as on a busy machine, but forwards probes of the broker's mechanism.

    Yields its address and the channel of each probe so far.
    """
    # A probe sends its version together with the signature, whereas libzmq first waits for the peer's signature.
    channel_of = {channel.signature + VERSION: channel for channel in Channel}
    probes: list[Channel] = []

    def forward_probe(client: network.socket) -> None:
        opening = client.recv(64)
        if opening in channel_of:
            with network.create_connection((target.host, target.port)) as upstream:
                upstream.sendall(opening)
                client.sendall(upstream.recv(MECHANISM.stop, network.MSG_WAITALL))
            probes.append(channel_of[opening])

    with serving(forward_probe) as address:
        yield address, probes


@contextlib.contextmanager
def serving(handle: Callable[[network.socket], None]) -> Iterator[Address]:
    """Accept one connection at a time, pass it to `handle`, and close it."""

    def serve(listener: network.socket) -> None:
        with contextlib.suppress(OSError):  # shut down: the test is over
            while True:
                with listener.accept()[0] as client, contextlib.suppress(ConnectionError):
                    handle(client)

    port = free_port()
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(network.create_server(("127.0.0.1", port)))
        thread = threading.Thread(target=serve, args=(listener,), daemon=True)
        stack.callback(thread.join)
        stack.callback(listener.shutdown, network.SHUT_RDWR)
        thread.start()
        yield Address("127.0.0.1", port)
