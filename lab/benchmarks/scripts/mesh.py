"""Time in session.step(), and memory, of learners that are one process each, and of one that is a mesh of as many.

    .venv/bin/python lab/benchmarks/scripts/mesh.py [--million 50] [--processes 2] [--end 100]

For each way to train (alone, ddp, fsdp) it starts a broker, a syncer and that many training processes on this machine,
and prints for each of them:

* the mean milliseconds in session.step(), and of these the CPU time of the training thread, which depends less on how
  many processes compete for a core. In a mesh they count from the moment at which the last process has called it: one
  that was faster would otherwise wait for it in the next forward pass.
* the memory that holds its fragments, in bytes per parameter. "expected" is what the design needs: the public model
  and two more fragments, one captured and one that arrives, as far as the process holds them; and in rank 0 of a mesh
  two whole fragments. Sockets, threads and code take 50 to 100 MB more, whatever the size of the model.
"""

from __future__ import annotations

import argparse
import json
import operator
import os
import sys
import time
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from decoupled_diloco.common.process.signals import die_with
from decoupled_diloco.common.tensors.memory_pool import pool_bytes
from decoupled_diloco.launcher.ports import broker_port
from decoupled_diloco.learner.session import join
from diloco_lab.benchmarks.processes import Processes, Reporter
from torch import nn

WIDTH, BATCH, FRAGMENTS, SYNC_EVERY = 1000, 64, 10, 20
WARM_UP_STEPS = 2 * SYNC_EVERY
WAYS = ("alone", "ddp", "fsdp")


def sharded(model: nn.Sequential, way: str) -> nn.Module:
    if way == "ddp":
        return nn.parallel.DistributedDataParallel(model)
    if way == "fsdp":
        from torch.distributed.fsdp import fully_shard  # noqa: PLC0415 the parent needs none

        for layer in model:
            fully_shard(layer)
        fully_shard(model)
    return model


def train(given: argparse.Namespace, way: str, address: str) -> dict[str, Any]:
    """What one process measures: when it entered and left each call, in seconds of the machine's clock, the CPU time
    in all of them, and the bytes it holds for each parameter.
    """
    torch.set_num_threads(1)
    if way != "alone":
        torch.distributed.init_process_group("gloo")
    model = sharded(nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(given.million))), way)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-5)
    batch = torch.randn(BATCH, WIDTH)

    def inner_step() -> None:
        model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)

    with join(
        model, optimizer, address=address, name=f"learner-{os.environ['RANK']}" if way == "alone" else "learner"
    ) as session:
        entered, left, cpu = list[float](), list[float](), 0.0
        while session.local_steps <= WARM_UP_STEPS or session.progress.step < given.end:
            inner_step()
            now, now_cpu = time.monotonic(), time.thread_time()
            session.step(tokens=BATCH)
            if session.local_steps > WARM_UP_STEPS:
                entered.append(now)
                left.append(time.monotonic())
                cpu += time.thread_time() - now_cpu
        held = pool_bytes() / given.million / 1e6
    return {"entered": entered, "left": left, "cpu": cpu, "bytes": held}


def measure(given: argparse.Namespace, way: str) -> list[tuple[float, float, float]]:
    """Of each rank: milliseconds and CPU milliseconds in a call, bytes for each parameter."""
    size = given.processes
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(broker_port(0))}
    os.environ |= {"WORLD_SIZE": str(size), "LOCAL_WORLD_SIZE": str(size)}
    with Processes() as run:
        _, port = run.start_broker()
        address = f"tcp://127.0.0.1:{port}"
        run.start_diloco(
            "syncer",
            "syncer",
            *("--broker", address),
            "--own-model",
            *("--run", "bench"),
            *("--dir", run.folder / "run"),
            *("--steps", 10**9),
            *("--checkpoint-every", 0),
            *("--fragments", FRAGMENTS),
            *("--sync-every", SYNC_EVERY),
        )
        for rank in range(size):
            os.environ["RANK"] = str(rank)
            options = json.dumps(vars(given) | {"way": way, "address": address})
            run.start(
                f"rank-{rank}", "diloco_lab.benchmarks.scripts.mesh", os.getpid(), run.folder, f"rank-{rank}", options
            )
        ranks = run.gather("done", [f"rank-{rank}" for rank in range(size)])
    all_in = list(map(max, zip(*(rank["entered"] for rank in ranks), strict=False)))
    return [
        (
            fmean(map(operator.sub, rank["left"], rank["entered"] if way == "alone" else all_in)) * 1e3,
            rank["cpu"] / len(rank["left"]) * 1e3,
            rank["bytes"],
        )
        for rank in ranks
    ]


def expected(given: argparse.Namespace, way: str, rank: int) -> float:
    """Bytes for each parameter; see above."""
    share = given.processes if way == "fsdp" else 1
    whole = 2 * 4 / FRAGMENTS if way == "fsdp" and not rank else 0
    return 4 / share * (1 + 2 / FRAGMENTS) + whole


def main() -> None:
    if len(sys.argv) > 1 and sys.argv[1].isdigit():  # one rank
        parent, folder, name, options = sys.argv[1:]
        die_with(int(parent))
        rows = json.loads(options)
        way, address = rows.pop("way"), rows.pop("address")
        Reporter(Path(folder), name).report("done", **train(argparse.Namespace(**rows), way, address))
        time.sleep(1e9)  # the benchmark ends it
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--million", type=int, default=50, help="millions of parameters (default %(default)s)")
    parser.add_argument("--processes", type=int, default=2, help="processes per mesh (default %(default)s)")
    parser.add_argument("--end", type=int, default=100, help="global steps to train (default %(default)s)")
    parser.add_argument("--ways", nargs="+", default=WAYS, choices=WAYS, help="(default: all)")
    given = parser.parse_args()
    print("way    rank  ms in session.step()  CPU time    bytes/parameter  expected")
    for way in given.ways:
        for rank, (ms, cpu_ms, held) in enumerate(measure(given, way)):
            print(f"{way:6} {rank:4}  {ms:20.2f}  {cpu_ms:8.2f}  {held:17.1f}  {expected(given, way, rank):8.1f}")


if __name__ == "__main__":
    main()
