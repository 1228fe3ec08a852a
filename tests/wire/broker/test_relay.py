"""The broker's single port: channel selection, timeouts, the connection limit, and logs."""

from __future__ import annotations

import random
import socket as network
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import pytest
import zmq
from decoupled_diloco.broker import relay
from decoupled_diloco.broker.broker import Broker
from decoupled_diloco.common.config import BrokerConfig
from decoupled_diloco.common.log import configure
from decoupled_diloco.common.net.auth_keys import Key, new_key
from decoupled_diloco.common.net.channels import Channel
from decoupled_diloco.common.net.sockets import Address
from keyed_broker import BULK, CONTROL, HEARTBEAT, Peers, pass_on
from transport import broker_here, context, downlink, free_port, meet, take_all, update, uplink
from waiting import wait_for


@pytest.fixture(autouse=True)
def fresh_log() -> None:
    """Reset the terminal's rate limit: the brokers of earlier tests have logged the same events in this process."""
    configure("")


@contextmanager
def keyed_broker(folder: Path, max_connections: int = 100) -> Iterator[tuple[Broker, Peers]]:
    keys = {role: new_key(folder, role=role, run="run", name=role) for role in ("syncer", "learner")}
    broker = Broker(BrokerConfig(port=free_port(), keys=folder, max_connections=max_connections))
    broker.start()
    try:
        with context() as made:
            yield broker, Peers(made, broker.config.port, {str(role): key for role, key in keys.items()})
    finally:
        broker.stop()


def connect(address: Address, data: bytes = b"", source: str = "127.0.0.1") -> network.socket:
    peer = network.create_connection((address.host, address.port), timeout=60, source_address=(source, 0))
    peer.sendall(data)
    return peer


def read_to_end(peer: network.socket) -> bytes:
    received = b""
    with suppress(ConnectionResetError):
        while part := peer.recv(2**16):
            received += part
    return received


def dropped(broker: Broker) -> dict[str, int]:
    return dict(broker.counters()["connections"]["dropped"])


def test_requests_to_relay_elsewhere_are_dropped_without_an_answer(tmp_path: Path) -> None:
    with keyed_broker(tmp_path) as (broker, peers), network.create_server(("127.0.0.1", 0)) as target:
        port = target.getsockname()[1]
        requests = (
            b"\x05\x01\x00\x05\x01\x00\x01\x7f\x00\x00\x01" + port.to_bytes(2, "big"),  # SOCKS5
            f"CONNECT 127.0.0.1:{port} HTTP/1.1\r\n\r\n".encode(),
            b"\xff" + (len(Channel) + 2).to_bytes(8, "big") + b"\x7f",
            Channel.BULK_IN.signature + bytes(relay.HANDSHAKE_BYTES),
        )
        for request in requests:
            with connect(peers.address, request) as peer:
                assert read_to_end(peer) == b""
        wait_for(lambda: dropped(broker) == {"unknown_protocol": len(requests)}, "all are counted")


def test_a_signature_may_arrive_byte_by_byte() -> None:
    address, signature = Address("127.0.0.1", free_port()), Channel.BULK_OUT.signature
    with network.socket(network.AF_UNIX) as listener, ExitStack() as stack:
        listener.bind("")
        listener.listen()
        listener.settimeout(60)
        running = relay.Relay(address.host, address.port, {Channel.BULK_OUT: listener.getsockname()}, 4, lambda: None)
        running.start()
        stack.callback(running.stop)
        peer = stack.enter_context(connect(address))
        (connection,) = wait_for(lambda: list(running.connections), "it is accepted")
        for count, byte in enumerate(signature, 1):
            peer.sendall(bytes([byte]))
            wait_for(lambda count=count: len(connection.received) == count, "it is read")  # type: ignore[misc]
        assert stack.enter_context(listener.accept()[0]).recv(64) == signature


def test_only_unfinished_handshakes_time_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "HANDSHAKE_SECONDS", 2.0)
    with keyed_broker(tmp_path) as (broker, peers), ExitStack() as stack:
        up, down = peers.sender("syncer"), peers.receiver("learner", CONTROL, b"_/heartbeat/run/")
        pass_on(up, down, HEARTBEAT)
        cuts = peers.watch[up].seen() + peers.watch[down].seen()
        signature = Channel.CONTROL_IN.signature
        greeting = signature + b"\x03\x01" + b"CURVE".ljust(52, b"\0")
        for peer in [stack.enter_context(connect(peers.address, data)) for data in (b"", signature[:5], greeting)]:
            read_to_end(peer)
        wait_for(lambda: dropped(broker).get("handshake_timeout", 0) >= 3, "they are counted")
        pass_on(up, down, HEARTBEAT)
        assert peers.watch[up].seen() + peers.watch[down].seen() == cuts


def test_a_flood_evicts_only_its_own_connections(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "HANDSHAKE_SECONDS", 600.0)
    with keyed_broker(tmp_path, max_connections=10) as (broker, peers), ExitStack() as stack:
        up, down = peers.sender("syncer"), peers.receiver("learner", CONTROL, b"_/heartbeat/run/")
        pass_on(up, down, HEARTBEAT)
        slow = stack.enter_context(connect(peers.address, source="127.0.0.2"))
        for number in range(50):
            stack.enter_context(connect(peers.address, Channel.BULK_IN.signature * (number % 2)))
        wait_for(lambda: dropped(broker) == {"evicted": 43}, "the flood is cut to the limit")
        slow.sendall(Channel.CONTROL_IN.signature)
        assert slow.recv(1) == b"\xff"
        pass_on(peers.sender("syncer", BULK), peers.receiver("learner", BULK, b"_/heartbeat/run/"), HEARTBEAT)
        assert peers.watch[up].seen() == peers.watch[down].seen() == 0


def test_a_flood_through_the_same_proxy_leaves_a_client_time_for_its_handshake(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "PAUSE_SECONDS", 0.1)
    with keyed_broker(tmp_path, max_connections=4) as (_, peers), ExitStack() as stack:
        began = time.monotonic()
        *_, far = (stack.enter_context(connect(peers.address)) for _ in range(5))
        for _ in range(4):
            stack.enter_context(connect(peers.address))
        read_to_end(far)
        assert time.monotonic() - began >= 4 * relay.PAUSE_SECONDS


def test_a_key_of_a_different_broker_is_reported_by_the_first_handshake(tmp_path: Path) -> None:
    with keyed_broker(tmp_path) as (_, peers):
        key = new_key(tmp_path / "other", role="learner", run="run", name="a")
        watch = peers.watch[peers.connect(zmq.XPUB, CONTROL, key)]
        wait_for(lambda: watch.seen(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL), "the client cannot decrypt the answer")


def own_abstract_sockets() -> set[str]:
    """Return the names of this process's abstract Unix sockets, which any local user can look up."""
    own = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # closed meanwhile
            own.add(str(descriptor.readlink()))
    sockets = [line.split()[-2:] for line in Path("/proc/net/unix").read_text(errors="replace").splitlines()]
    return {path[1:] for inode, path in sockets if path.startswith("@") and f"socket:[{inode}]" in own}


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere, a private folder protects the sockets")
def test_a_local_process_cannot_bypass_the_relay(tmp_path: Path) -> None:
    program = "import socket, sys; s = socket.socket(socket.AF_UNIX); s.connect('\\0' + sys.argv[1]); print(s.recv(1))"
    before = own_abstract_sockets()
    with keyed_broker(tmp_path):
        backends = own_abstract_sockets() - before
        assert len(backends) == len(Channel)
        for name in backends:
            assert subprocess.check_output([sys.executable, "-S", "-c", program, name], text=True) == "b''\n"


def test_a_full_broker_says_so_and_admits_a_client_once_another_leaves(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with keyed_broker(tmp_path, max_connections=4) as (broker, peers):
        first = [peers.sender("learner") for _ in range(4)]
        late = peers.connect(zmq.XPUB, CONTROL, peers.keys["syncer"])
        wait_for(lambda: "--max-connections" in capfd.readouterr().err, "the remedy is logged")
        assert set(dropped(broker)) == {"broker_full"}
        first[0].close()
        wait_for(lambda: late.poll(50), "the late client is admitted")
        assert not any(peers.watch[socket].seen() for socket in first[1:])


def test_logs_name_the_tcp_peer_and_loopback_has_no_privileges(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "LOG_SECONDS", 0.0)
    lines: list[str] = []

    def logged(*words: str) -> bool:
        lines.extend(capfd.readouterr().err.splitlines())
        return any(all(word in line for word in words) for line in lines)

    def connect_from(source: str, key: Key) -> None:
        socket = made.socket(zmq.SUB)
        socket.curve_serverkey, socket.curve_publickey = key.broker.encode(), key.public.encode()
        socket.curve_secretkey, socket.routing_id = key.secret.encode(), b"." * Channel.CONTROL_OUT
        socket.connect(f"tcp://{source}:0;127.0.0.1:{peers.address.port}")
        sockets.append(socket)

    sockets: list[zmq.Socket[bytes]] = []
    with keyed_broker(tmp_path) as (_, peers), context() as made:
        connect_from("127.0.0.7", peers.keys["learner"])
        wait_for(lambda: logged("client_connected", "127.0.0.7"), "the client is logged")
        unknown = replace(
            new_key(tmp_path / "other", role="learner", run="run", name="a"), broker=peers.keys["learner"].broker
        )
        connect_from("127.0.0.1", unknown)
        wait_for(lambda: logged("connections_dropped", "127.0.0.1", "unknown_key"), "the stranger is logged")
        assert not logged("client_connected", "127.0.0.1")


@contextmanager
def plain_relay() -> Iterator[tuple[relay.Relay, network.socket, network.socket]]:
    """A relay with one authenticated connection; yields it, the client's socket and the backend's."""
    address = Address("127.0.0.1", free_port())
    with network.socket(network.AF_UNIX) as listener:
        listener.bind("")
        listener.listen()
        running = relay.Relay(address.host, address.port, {Channel.BULK_IN: listener.getsockname()}, 4, lambda: None)
        running.start()
        try:
            with connect(address, Channel.BULK_IN.signature) as client, closing(listener.accept()[0]) as backend:
                backend.settimeout(60)
                assert backend.recv(64) == Channel.BULK_IN.signature
                backend.sendall(ready := bytes(64) + b"\x04\x06\x05READY")
                assert client.recv(128) == ready
                yield running, client, backend
        finally:
            running.stop()


@pytest.mark.parametrize("is_upload", [True, False])
def test_everything_sent_before_a_close_arrives_unchanged_at_a_slow_reader(*, is_upload: bool) -> None:
    data = random.Random(0).randbytes(2**24)
    with plain_relay() as (running, client, backend):
        sender, receiver = (client, backend) if is_upload else (backend, client)

        def send() -> None:
            with sender:
                sender.sendall(data)

        thread = threading.Thread(target=send)
        thread.start()
        (connection,) = running.connections
        wait_for(lambda: any(side.unsent for side in connection.sides), "the relay applies backpressure")
        assert b"".join(iter(lambda: receiver.recv(2**16), b"")) == data
        thread.join()
        receiver.close()
        wait_for(lambda: not running.connections, "the connection is released")


def test_a_client_that_stops_reading_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "DEAD_CONNECTION_SECONDS", 0.2)
    with plain_relay() as (running, _, backend):
        backend.sendall(bytes(2**26))
        assert backend.recv(1) == b""
        wait_for(lambda: running.dropped == {"stalled": 1}, "it is counted")


def test_a_client_that_the_broker_has_cut_cannot_stay_by_sending(monkeypatch: pytest.MonkeyPatch) -> None:
    with plain_relay() as (running, client, backend):
        backend.settimeout(0.2)
        (connection,) = running.connections

        def is_blocked() -> bool:
            with suppress(TimeoutError):
                backend.sendall(bytes(2**24))
                return False
            return bool(connection.client.unsent)

        monkeypatch.setattr(relay, "DEAD_CONNECTION_SECONDS", 1.0)
        wait_for(lambda: running.dropped or is_blocked(), "the client's connection is full")
        backend.close()

        def is_dropped() -> bool:
            with suppress(ConnectionError):
                client.send(b"x")
            return running.dropped == {"stalled": 1}

        wait_for(is_dropped, "its slot is free")


def test_no_client_is_accepted_while_a_slow_backend_holds_the_files_of_closed_connections() -> None:
    address = Address("127.0.0.1", free_port())
    with network.socket(network.AF_UNIX) as listener, ExitStack() as stack:
        listener.bind("")
        listener.listen()
        running = relay.Relay(address.host, address.port, {Channel.BULK_IN: listener.getsockname()}, 4, lambda: None)
        running.start()
        stack.callback(running.stop)
        for _ in range(3):
            with connect(address, Channel.BULK_IN.signature):
                backend = stack.enter_context(listener.accept()[0])
            assert read_to_end(backend) == Channel.BULK_IN.signature
        stack.enter_context(connect(address, Channel.BULK_IN.signature))
        listener.settimeout(0.2)
        with pytest.raises(TimeoutError):
            listener.accept()
        backend.close()
        listener.settimeout(60)
        listener.accept()[0].close()


def test_a_blocked_bulk_connection_does_not_delay_control_messages() -> None:
    with broker_here(queue_mib=8) as (broker, address), context() as made:
        bulk_up, bulk_down = uplink(made, address.bulk_in), downlink(made, address.bulk_out, b"", hwm_messages=1)
        up, down = uplink(made, address.control_in), downlink(made, address.control_out, b"")
        meet(bulk_up, bulk_down, update())
        meet(up, down, HEARTBEAT)

        def is_blocked() -> bool:
            bulk_up.send(update(payload=bytes(2**20)))
            return bool(broker.counters()["bulk"]["bytes"] > 2**26)  # far more than the queues and TCP buffers hold

        wait_for(is_blocked, "the receiver's connection is full")
        assert all(up.send(HEARTBEAT) for _ in range(100))
        received = take_all(down)
        wait_for(lambda: len(take_all(down, received)) == 100, "all heartbeats arrive")
        bulk_down.close()
