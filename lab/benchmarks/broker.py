"""Benchmark the broker against zmq.proxy, which neither inspects nor encrypts messages.

All brokers are processes with the same socket options. Their measurements are interleaved, so that other load affects
them equally. One publisher keeps a fixed number of messages in flight to each subscriber.
"""

from __future__ import annotations

import os
import statistics
import sys
import time
from contextlib import ExitStack, closing
from functools import partial
from typing import NamedTuple

import zmq
from decoupled_diloco.common.config import BrokerConfig
from decoupled_diloco.common.net.auth_keys import Key, new_key
from decoupled_diloco.common.net.frames import encode, split
from decoupled_diloco.common.net.messages import Update
from decoupled_diloco.common.net.sockets import Address, Context, PublishSocket, SubscribeSocket, configure
from decoupled_diloco.common.process.signals import die_with
from decoupled_diloco.launcher.ports import broker_port

from .processes import Processes
from .result import Result
from .settings import BrokerBench
from .timing import cpu_seconds

QUEUE_MESSAGES = BrokerConfig.queue_mib
ROUNDS = 3
SUBSCRIBERS = (1, 16)
SIZES = {"1 MiB": 2**20, "200 B": 200}
IN_FLIGHT = {"1 MiB": 8, "200 B": 64}
"""Messages in flight. ZeroMQ counts received messages with a delay, so it drops some once the queue is half full."""

LOST_SECONDS = 60.0
"""A message that has not arrived within this time counts as lost."""


class RunningBroker(NamedTuple):
    """A running broker, and the keys of its clients."""

    pid: int
    port: int
    syncer: Key | None = None
    learner: Key | None = None
    out_port: int = 0
    """The second port of zmq.proxy."""


def bench_broker(plan: BrokerBench) -> Result:
    """Measure messages per second and CPU time. Raises DilocoError if a broker exits early."""
    with Processes() as processes:
        brokers = _start(processes)
        cells = [(name, count, size) for size in SIZES for count in SUBSCRIBERS for name in brokers]
        found: dict[tuple[str, int, str], list[tuple[float, float]]] = {cell: [] for cell in cells}
        for _ in range(ROUNDS):
            for name, count, size in cells:
                found[name, count, size].append(_measure(processes, brokers[name], count, size, plan.seconds))
    metrics, rows = [], []
    for (name, count, size), tries in found.items():
        speed, cpu = (statistics.median(row[column] for row in tries) for column in (0, 1))
        proxy = statistics.median(row[0] for row in found["zmq.proxy", count, size])
        metrics.append(
            {
                "broker": name,
                "subscribers": count,
                "message_bytes": SIZES[size],
                "messages_per_second": round(speed),
                "cpu_us_per_message": round(cpu * 1e6, 1),
                "cpu_ms_per_mib": round(cpu * 1e3 * 2**20 / SIZES[size], 3),
                "of_proxy": round(speed / proxy, 2),
            }
        )
        row = metrics[-1]
        rows.append(
            (
                name,
                f"{count}",
                size,
                *(f"{row[key]}" for key in ("messages_per_second", "cpu_us_per_message", "of_proxy")),
            )
        )
    return Result(
        bench="broker",
        title="broker: messages from one publisher",
        metrics={"rows": metrics},
        rows=rows,
        columns=("broker", "subscribers", "message", "messages/s", "CPU us/message", "vs zmq.proxy"),
        note="Each message goes to all subscribers. keyed: with --keys, so encrypted and authorized. The "
        "baseline, zmq.proxy, does neither.",
    )


def _start(processes: Processes) -> dict[str, RunningBroker]:
    keys, ports = processes.folder / "keys", (broker_port(0), broker_port(0))
    syncer = new_key(keys, role="syncer", run="run", name="syncer")
    learner = new_key(keys, role="learner", run="run", name="learner")
    proxy = processes.start("zmq.proxy", "diloco_lab.benchmarks.broker", os.getpid(), *ports)
    return {
        "zmq.proxy": RunningBroker(proxy, ports[0], out_port=ports[1]),
        "plain": RunningBroker(*processes.start_broker("plain")),
        "keyed": RunningBroker(*processes.start_broker("keyed", "--keys", str(keys)), syncer, learner),
    }


def _measure(
    processes: Processes, broker: RunningBroker, subscribers: int, size: str, seconds: float
) -> tuple[float, float]:
    """Return messages per second, and the broker's CPU seconds per message."""
    context: Context = zmq.Context()
    source = Address("127.0.0.1", broker.port).bulk_in
    sink = Address("127.0.0.1", broker.out_port or broker.port).bulk_out
    with ExitStack() as stack:
        stack.callback(context.term)
        up = stack.enter_context(
            closing(PublishSocket(context, source, hwm_messages=QUEUE_MESSAGES, key=broker.syncer))
        )
        downs = [
            stack.enter_context(
                closing(SubscribeSocket(context, sink, hwm_messages=QUEUE_MESSAGES, key=broker.learner))
            )
            for _ in range(subscribers)
        ]
        for down in downs:  # zmq.proxy forwards subscriptions, and only a subscription to everything proves an uplink
            down.subscribe(b"" if broker.learner is None else b"run/fragment/_/")
        _subscribe_all(processes, up, downs)
        frames, sent, got = encode(_message(SIZES[size])), 0, 0
        began, cpu = time.perf_counter(), cpu_seconds(broker.pid)
        while got < sent or not got:
            while sent - got < IN_FLIGHT[size] and (not sent or time.perf_counter() < began + seconds):
                up.socket.send_multipart(frames, copy=False)
                sent += 1
            for down in downs:
                processes.wait(partial(down.socket.poll, 1000), LOST_SECONDS)
                down.socket.recv_multipart(copy=False)
            got += 1
        return got / (time.perf_counter() - began), (cpu_seconds(broker.pid) - cpu) / got


def _message(size: int, version: int = 2) -> Update:
    return Update(
        run="run",
        term=1,
        round_id=1,
        t=1,
        fragment=3,
        version=version,
        base_version=1,
        codec="int4",
        digest="0" * 64,
        **split(bytes(size))[0],
    )


def _subscribe_all(processes: Processes, up: PublishSocket, downs: list[SubscribeSocket]) -> None:
    """Wait until each subscriber receives what is sent from now on, and nothing else is in flight."""
    reached, first, last = set[int](), _message(1), _message(1, version=3)

    def reach() -> bool:
        up.send(first)
        reached.update(i for i, down in enumerate(downs) if down.socket.poll(1))
        return len(reached) == len(downs)

    processes.wait(reach, LOST_SECONDS)
    processes.wait(lambda: up.send(last), LOST_SECONDS)
    for down in downs:
        processes.wait(partial(_is_last, down, last.version), LOST_SECONDS)


def _is_last(down: SubscribeSocket, version: int) -> bool:
    """Drain the pending messages, and return whether this version was among them."""
    while isinstance(message := down.receive(), Update):
        if message.version == version:
            return True
    return False


def run_proxy(in_port: int, out_port: int) -> None:
    """Run zmq.proxy, which needs a port for each direction."""
    context = zmq.Context[zmq.Socket[bytes]]()
    source, sink = context.socket(zmq.XSUB), context.socket(zmq.XPUB)
    for socket, port in ((source, in_port), (sink, out_port)):
        configure(socket, hwm_messages=QUEUE_MESSAGES)
        socket.bind(f"tcp://127.0.0.1:{port}")
    zmq.proxy(source, sink)


if __name__ == "__main__":
    die_with(int(sys.argv[1]))
    run_proxy(int(sys.argv[2]), int(sys.argv[3]))
