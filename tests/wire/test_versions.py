"""A process that meets a different protocol version names both versions.

The literal topics, fields and channels in this file are what other releases rely on. Never update them to match a
change in the code (see "Version mismatches" in docs/reference/protocol.md).
"""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgpack
import pytest
import zmq
from decoupled_diloco import join
from decoupled_diloco.broker.broker import Broker
from decoupled_diloco.common.config import BrokerConfig
from decoupled_diloco.common.errors import Orphaned, ProtocolMismatch, Refused
from decoupled_diloco.common.net.auth_keys import Key, Role, new_key
from decoupled_diloco.common.net.frames import decode, encode
from decoupled_diloco.common.net.messages import PROTOCOL, SyncerHeartbeat
from decoupled_diloco.common.version import __version__
from decoupled_diloco.launcher.embedded_redis import EmbeddedRedis
from decoupled_diloco.learner.net.discovery import discover
from decoupled_diloco.monitor.doctor.diagnose import diagnose
from decoupled_diloco.monitor.read_status import RunSource
from decoupled_diloco.monitor.stop_run import stop_run
from decoupled_diloco.monitor.watch import line
from facts import assert_mentions, raises_with
from link_trainer import Model, in_thread, trainer
from logged import logged
from manual_syncer import ManualSyncer, settings
from session_mailbox import mailbox_of
from syncer_run import syncer_run
from torch import nn
from transport import context, free_port
from waiting import wait_for, with_growing_timeout

OWN = f"{__version__} (protocol {PROTOCOL})"
OLDER = {"protocol": PROTOCOL - 1, "package": "0.0.1"}
NEWER = {"types_that_are_invalid_here": [b"bytes", {1: 2}], "protocol": PROTOCOL + 1, "package": "99.0"}
without_keys = pytest.mark.parametrize("hub", ["no keys"], indirect=True)


def version_in(header: dict[str, Any]) -> str:
    return f"{header['package']} (protocol {header['protocol']})"


@dataclass
class Hub:
    """A broker of this version, and plain ZeroMQ clients of any other."""

    address: str
    keys: dict[Role, Path]
    context: zmq.Context[Any]

    def socket(self, kind: int, channel: int, role: Role) -> zmq.Socket[bytes]:
        socket: zmq.Socket[bytes] = self.context.socket(kind)
        socket.routing_id, socket.linger = b"." * channel, 0
        if self.keys:
            key = Key.load(self.keys[role])
            socket.curve_publickey, socket.curve_secretkey = key.public.encode(), key.secret.encode()
            socket.curve_serverkey = key.broker.encode()
        socket.connect(self.address)
        return socket

    @contextmanager
    def repeating(self, frames: list[Any], channel: int, role: Role) -> Iterator[None]:
        stop = threading.Event()

        def send() -> None:
            with self.socket(zmq.PUB, channel, role) as socket:
                while not stop.wait(0.02):
                    socket.send_multipart(frames)

        thread, _ = in_thread(send)
        try:
            yield
        finally:
            stop.set()
            thread.join()

    @contextmanager
    def syncer(self, header: dict[str, Any]) -> Iterator[None]:
        with self.repeating([b"_/heartbeat/r/", msgpack.packb(header)], 1, "syncer"):
            yield

    def first_header(self, topic: bytes, channel: int) -> Any:
        with self.socket(zmq.SUB, channel, "learner") as socket:
            socket.subscribe(b"r/unknown_kind/")
            socket.subscribe(topic)
            assert socket.poll(30_000)
            return msgpack.unpackb(socket.recv_multipart()[1])


@pytest.fixture(params=["no keys", "keys"])
def hub(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Hub]:
    roles: list[Role] = ["syncer", "learner"] if request.param == "keys" else []
    keys = {role: tmp_path / f"{role}.key" for role in roles}
    for role, file in keys.items():
        new_key(tmp_path, role=role, run="r", name="me", may_stop=True).save(file)
    port = free_port()
    broker = Broker(BrokerConfig(port=port, keys=tmp_path if keys else None))
    broker.start()
    with context() as made:
        yield Hub(f"tcp://127.0.0.1:{port}", keys, made)
    broker.stop()


@pytest.mark.parametrize("header", [OLDER, NEWER], ids=["older", "newer"])
def test_every_client_names_both_versions(hub: Hub, header: dict[str, Any]) -> None:
    key, both = hub.keys.get("learner"), (OWN, version_in(header))

    def check(seconds: float) -> None:
        with raises_with(Refused, *both):
            trainer(hub.address, key=key, join_timeout_seconds=seconds)
        with raises_with(Refused, *both):
            discover(hub.address, "", seconds, key)
        with raises_with(Refused, *both):
            stop_run(hub.address, "r", key, seconds)

    with hub.syncer(header):
        with_growing_timeout(check)
        checks = diagnose(hub.address, key=key, quick=True, require_run=True, timeout_seconds=30)
        (failure,) = (each for each in checks if each.status == "fail")
        assert_mentions(failure.message, *both)


def test_a_learner_of_any_version_can_read_the_syncers(hub: Hub) -> None:
    own = SyncerHeartbeat(run="r", term=1, state="waiting", t=0, steps=0, step_seconds=0, syncer=1, package="1.2")
    with hub.repeating(encode(own), 1, "syncer"):
        assert version_in(hub.first_header(b"_/heartbeat/r/", 2)) == f"1.2 (protocol {PROTOCOL})"


@pytest.mark.parametrize("run", ["r", ""], ids=["joining", "looking for a run"])
def test_a_syncer_of_any_version_can_read_the_learners(hub: Hub, run: str) -> None:
    key = hub.keys.get("learner")

    def attempt(seconds: float) -> None:
        if run:
            trainer(hub.address, key=key, join_timeout_seconds=seconds)
        else:
            discover(hub.address, "", seconds, key, "me")

    def check(seconds: float) -> None:
        with hub.socket(zmq.SUB, 2, "syncer") as socket:
            socket.subscribe(b"r/hello/")
            with pytest.raises(Refused):
                attempt(seconds)
            assert socket.poll(1000)
            topic, header, _ = socket.recv_multipart()
        assert (topic, version_in(msgpack.unpackb(header))) == (b"r/hello/me/", OWN)

    with hub.syncer(NEWER):
        with_growing_timeout(check)


@pytest.mark.parametrize("has_model", [False, True], ids=["starting", "running"])
def test_the_hub_names_the_versions_of_other_learners(tmp_path: Path, has_model: bool) -> None:
    redis = EmbeddedRedis(tmp_path / "redis")
    redis.start()
    with ExitStack() as stack:
        stack.callback(redis.stop)
        run = stack.enter_context(syncer_run(tmp_path, redis.url, fragments=2, overlap=1))
        if has_model:
            stack.enter_context(join(nn.Linear(4, 4), None, address=run.address, name="own"))
        hub = Hub(run.address, {}, stack.enter_context(context()))
        source = RunSource("run", redis.url)

        def check(kind: bytes, header: dict[str, Any], version: str) -> None:
            with hub.repeating([b"run/" + kind + b"/other/", msgpack.packb(header)], 1, "learner"):
                expected = f"other has {version}, but this hub has decoupled-diloco {OWN}"
                wait_for(lambda: expected in line(source.read()), "the status line names both versions")

        check(b"hello", NEWER, version_in(NEWER))
        check(b"learner_heartbeat", {"protocol": PROTOCOL - 1}, f"protocol {PROTOCOL - 1}")


def test_a_key_file_of_any_version_can_be_read(tmp_path: Path) -> None:
    halves = dict.fromkeys(("public", "secret", "broker"), "0" * 40)
    fields = {"diloco_key": 1, "run": "r", "role": "learner", "name": "me", **halves}
    (tmp_path / "key").write_text(json.dumps(fields))
    assert json.loads(Key.load(tmp_path / "key").text()) == fields


def test_a_doctor_of_any_version_can_read_the_brokers(hub: Hub) -> None:
    with hub.repeating([b"r/ping/me/", msgpack.packb(NEWER), b"."], 3, "learner"):
        assert version_in(hub.first_header(b"r/ping/me/", 4)) == OWN


@without_keys
def test_a_waiting_learner_joins_once_the_syncer_has_its_version(hub: Hub, tmp_path: Path) -> None:
    def join() -> str:
        with trainer(hub.address).session as session:
            return mailbox_of(session).connection.refusal

    with logged(tmp_path) as events, hub.syncer(OLDER):
        thread, result = in_thread(join)
        (warning,) = wait_for(lambda: events("version_differs"), "the learner warns")
    assert_mentions(warning["message"], OWN, version_in(OLDER))
    with ManualSyncer(hub.address, settings(), Model()):
        thread.join(60)
    assert result == [""]


@without_keys
def test_a_learner_whose_syncer_was_upgraded_names_both_versions(hub: Hub, tmp_path: Path) -> None:
    with hub.syncer(NEWER):
        with ManualSyncer(hub.address, settings(), Model()):
            me = trainer(hub.address, orphan_timeout_seconds=5, directory=tmp_path)
        with raises_with(Orphaned, OWN, version_in(NEWER)), me.session:
            wait_for(lambda: not me.step(), "the learner gives up")


@pytest.mark.parametrize("topic", [b"_/heartbeat/r/", b"r/unknown_kind/"])
def test_the_version_explains_any_other_difference(topic: bytes) -> None:
    with pytest.raises(ProtocolMismatch) as caught:
        decode([topic, msgpack.packb(NEWER), b"a new payload"])
    assert (caught.value.protocol, caught.value.package) == (PROTOCOL + 1, "99.0")
