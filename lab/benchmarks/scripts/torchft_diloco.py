"""DiLoCo of torchft on this machine, measured as `diloco-lab bench sync` and `diloco-lab bench stall` measure this
project: the same model of square linear layers, the same learners, f32 all-reduce by gloo over loopback.

    python3 -m venv torchft && torchft/bin/pip install "torch<2.14" "torchft==0.2.0" "opentelemetry-sdk==1.39.*" \
        "opentelemetry-exporter-otlp-proto-http==1.39.*"
    torchft/bin/python lab/benchmarks/scripts/torchft_diloco.py sync --million 10 --learners 2
    torchft/bin/python lab/benchmarks/scripts/torchft_diloco.py stall --million 10 --learners 2

Prints one JSON object with medians over the rounds. sync: seconds of the step in which the whole model is synchronized.
stall: seconds that 20 steps, with one synchronization, take longer than 20 steps alone.
"""

from __future__ import annotations

import argparse
import ctypes
import json
import logging
import multiprocessing
import os
import socket
import time
from datetime import timedelta
from multiprocessing.queues import Queue
from multiprocessing.synchronize import Barrier
from pathlib import Path
from statistics import fmean, median
from typing import Any

WIDTH, BATCH, CYCLE_STEPS = 1000, 64, 20
PATIENCE_SECONDS = 300


def take_place(link: dict[str, str] | None, *, is_far: bool) -> str:
    """Put this process at its end of the link, and return its address. Only threads that start later follow it."""
    if link is None:
        return "127.0.0.1"
    os.environ["GLOO_SOCKET_IFNAME"] = link["interface"]
    if not is_far:
        return link["near_host"]
    with Path(link["far_namespace"]).open("rb") as namespace:
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):  # os.setns() needs Python 3.12
            raise OSError(ctypes.get_errno(), "cannot enter the far network namespace")
    return link["far_host"]


def learner(rank: int, given: argparse.Namespace, lighthouse: str, barrier: Barrier, results: Queue[Any]) -> None:
    host = take_place(given.link, is_far=rank == given.learners - 1)
    import torch  # noqa: PLC0415 in the child alone
    from torch import nn  # noqa: PLC0415
    from torchft import Manager, ProcessGroupGloo  # noqa: PLC0415
    from torchft.local_sgd import DiLoCo  # noqa: PLC0415

    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    torch.manual_seed(0)
    with socket.socket() as free:
        free.bind((host, 0))
        port = free.getsockname()[1]
    os.environ["MASTER_ADDR"], os.environ["MASTER_PORT"] = host, str(port)
    distributed: Any = torch.distributed
    store = distributed.TCPStore(host, port, is_master=True, wait_for_workers=False)
    fragments = 1 if given.loop == "sync" else given.fragments
    layers = [nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(given.million)]
    parts = [nn.Sequential(*layers[i::fragments]) for i in range(fragments)]
    model, batch = nn.Sequential(*parts), torch.randn(BATCH, WIDTH)
    inner = torch.optim.SGD(model.parameters(), lr=1e-5)
    outer = [torch.optim.SGD(part.parameters(), lr=0.7, momentum=0.9, nesterov=True) for part in parts]
    patience = timedelta(seconds=PATIENCE_SECONDS)

    def train() -> float:
        """One step; returns its seconds."""
        began = time.perf_counter()
        if given.loop == "stall":
            output = model(batch)
            (output * output).mean().backward()
        inner.step()
        inner.zero_grad(set_to_none=True)
        return time.perf_counter() - began

    def cycle(steps: int) -> float:
        """`steps` steps that all learners begin together; returns their seconds."""
        barrier.wait(PATIENCE_SECONDS)
        return sum(train() for _ in range(steps))

    train()
    alone = [cycle(CYCLE_STEPS) for _ in range(given.rounds)]
    manager = Manager(
        pg=ProcessGroupGloo(timeout=patience),
        min_replica_size=given.learners,
        use_async_quorum=False,
        load_state_dict=lambda state: model.load_state_dict(state["model"]),
        state_dict=lambda: {"model": model.state_dict()},
        replica_id=f"learner-{rank}",
        store_addr=host,
        store_port=port,
        rank=0,
        world_size=1,
        lighthouse_addr=lighthouse,
        hostname=host,
        init_sync=False,
        timeout=patience,
        quorum_timeout=patience,
        connect_timeout=patience,
    )
    steps = 2 if given.loop == "sync" else CYCLE_STEPS
    with DiLoCo(manager, parts, inner, outer, sync_every=steps, fragment_sync_delay=0 if fragments == 1 else 3):
        together = [cycle(steps) for _ in range(given.rounds + 1)][1:]  # the first one connects the learners
    if manager.batches_committed() != (given.rounds + 1) * fragments * given.learners:
        raise RuntimeError("a synchronization failed or left out a learner, so the times are invalid; try again")
    results.put((alone, together))
    barrier.wait(PATIENCE_SECONDS)
    manager.shutdown()
    del store
    os._exit(0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("loop", choices=["sync", "stall"])
    parser.add_argument("--million", type=int, default=10, help="parameters, in millions (default %(default)s)")
    parser.add_argument("--learners", type=int, default=2, help="(default %(default)s)")
    parser.add_argument("--fragments", type=int, default=5, help="for stall (default %(default)s)")
    parser.add_argument("--rounds", type=int, default=5, help="(default %(default)s)")
    parser.add_argument("--link", type=json.loads, help="set by against_torchft.py, to replace loopback")
    given = parser.parse_args()
    from torchft.coordination import LighthouseServer  # noqa: PLC0415 after --help

    host = take_place(given.link, is_far=False)
    lighthouse = LighthouseServer(bind=f"{host}:0", min_replicas=given.learners, join_timeout_ms=2000)
    address = f"http://{host}:{lighthouse.address().rpartition(':')[2]}"
    spawned = multiprocessing.get_context("spawn")
    barrier, results = spawned.Barrier(given.learners), spawned.Queue()
    learners = [
        spawned.Process(target=learner, args=(rank, given, address, barrier, results), daemon=True)
        for rank in range(given.learners)
    ]
    for process in learners:
        process.start()
    rows = [results.get(timeout=2 * PATIENCE_SECONDS) for _ in learners]
    for process in learners:
        process.join(PATIENCE_SECONDS)
    alone, together = (fmean(median(row[which]) for row in rows) for which in (0, 1))
    seconds = {"sync_seconds": together} if given.loop == "sync" else {"slower_s_per_cycle": together - alone}
    print(json.dumps(vars(given) | {name: round(value, 4) for name, value in seconds.items()}))


if __name__ == "__main__":
    main()
