"""A run whose broker is flooded with connections, and heartbeats on a saturated link."""

from __future__ import annotations

import itertools
import json
import random
import select
import shutil
import socket as network
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from by_hand import learner, syncer
from decoupled_diloco.common.config import HEARTBEAT_SECONDS, SILENT_HEARTBEATS
from decoupled_diloco.common.net.channels import Channel
from decoupled_diloco.common.net.sockets import Address
from decoupled_diloco.common.process.limits import raise_file_limit
from keyed import RUN, KeyedRun
from run import FOR_EVER
from waiting import wait_for

CONNECTIONS = 1000
TARGET_SECONDS = 30


@contextmanager
def flood(address: Address) -> Iterator[list[int]]:
    """Hold CONNECTIONS connections, and replace each as soon as it is closed. Yields a list with the count so far."""
    signature, noise = Channel.BULK_IN.signature, random.Random(0).randbytes
    greeting = signature + b"\x03\x01" + b"CURVE".ljust(52, b"\0")
    openings = [b"", signature[:5], signature, greeting, greeting + noise(300), noise(300), b"GET / HTTP/1.1\r\n\r\n"]
    held: dict[int, tuple[network.socket, bytes]] = {}
    poller, opened, stop = select.poll(), [0], threading.Event()

    def connect(opening: bytes) -> None:
        peer = network.create_connection((address.host, address.port), timeout=60)
        with suppress(ConnectionError):  # evicted already
            peer.sendall(opening)
        held[peer.fileno()] = peer, opening
        poller.register(peer, select.POLLRDHUP)
        opened[0] += 1

    def renew() -> None:
        while not stop.is_set():
            for descriptor, _ in poller.poll(100):
                peer, opening = held.pop(descriptor)
                poller.unregister(descriptor)
                peer.close()
                connect(opening)

    raise_file_limit()
    for opening in itertools.islice(itertools.cycle(openings), CONNECTIONS):
        connect(opening)
    thread = threading.Thread(target=renew)
    thread.start()
    try:
        yield opened
    finally:
        stop.set()
        thread.join()
        for peer, _ in held.values():
            peer.close()


@pytest.mark.slow
@pytest.mark.parametrize("files", [pytest.param(None, id="default limit"), pytest.param(1024, id="ulimit -n 1024")])
def test_learners_join_and_the_syncer_reconnects_during_a_flood(tmp_path: Path, files: int | None) -> None:
    """With 1,024 files the flood is four times the connection limit, and comes from the clients' own address."""
    around = ["sh", "-c", f'ulimit -n {files} && exec "$0" "$@"'] if files else []
    with KeyedRun(tmp_path, "a", around=around) as run:
        key, where = run.key("learner", "late"), str(run.address)
        with flood(run.address) as opened:
            began = time.monotonic()
            with learner(tmp_path, where, "late", "--key", str(key)):
                wait_for(lambda: run.merged_with("late"), "the new learner contributes", 10 * TARGET_SECONDS)
                joined = time.monotonic()
                run.processes["syncer"].child.kill()
                run.processes.pop("syncer").wait()
                before = run.merged_with("late")
                with syncer(tmp_path, where, "--key", str(run.files["syncer"]), steps=FOR_EVER):
                    wait_for(lambda: run.merged_with("late") > before, f"run {RUN} continues", 10 * TARGET_SECONDS)
                    resumed = time.monotonic()
                    run.wait_for_merges(2, "during the flood")
        assert opened[0] > 2 * CONNECTIONS
        assert "connections_dropped" in run.processes["broker"].output
        print(f"joined in {joined - began:.1f} s, resumed in {resumed - joined:.1f} s, {opened[0]} connections")
        assert max(joined - began, resumed - joined) < TARGET_SECONDS


SATURATED = """
import json, time
from keyed_broker import HEARTBEAT
from transport import broker_here, context, downlink, meet, take_all, update, uplink
with broker_here() as (_, address), context() as made:
    up, down = uplink(made, address.control_in), downlink(made, address.control_out, b"")
    bulk_up, bulk_down = uplink(made, address.bulk_in, hwm_messages=16), downlink(made, address.bulk_out, b"")
    meet(up, down, HEARTBEAT)
    chunk, delays, full = update(payload=bytes(2**20)), [], 0
    for heartbeat in range(12):
        sent = time.monotonic()
        up.send(HEARTBEAT)
        while time.monotonic() < sent + 1:
            full += not bulk_up.send(chunk)
            take_all(bulk_down)
            if down.socket.poll(5):
                delays += [time.monotonic() - sent for _ in take_all(down)]
        if len(delays) <= heartbeat and down.socket.poll(60_000):
            delays += [time.monotonic() - sent for _ in take_all(down)]
    print(json.dumps({"delays": delays, "full": full, "bulk_bytes": bulk_down.bytes_received}))
"""


@pytest.mark.tools
def test_heartbeats_pass_a_link_that_bulk_traffic_saturates() -> None:
    shape = "ip link set lo up mtu 1500 && tc qdisc add dev lo root tbf rate 20mbit burst 32kb latency 100ms"
    private = ["unshare", "--map-root-user", "--net", "sh", "-c"]
    if not (shutil.which("unshare") and subprocess.run([*private, shape], check=False).returncode == 0):
        pytest.skip("this user cannot shape the traffic of a private network namespace")
    command = [*private, f'{shape} && exec "$0" "$@"', sys.executable, "-c", SATURATED]
    done = subprocess.run(command, cwd=Path(__file__).parents[1] / "support", stdout=subprocess.PIPE, check=True)
    result = json.loads(done.stdout)
    print(f"longest delay {max(result['delays']):.2f} s, {result['bulk_bytes']} bytes of bulk")
    assert result["full"], "the publisher offered more than the link carries"
    assert result["bulk_bytes"] > 2**22
    assert len(result["delays"]) == 12
    assert max(result["delays"]) < (SILENT_HEARTBEATS - 1) * HEARTBEAT_SECONDS
