"""Real time to the final model of a same-job job: on one machine, with several learners, and with as many DDP ranks.

    unshare -rn .venv/bin/python lab/benchmarks/scripts/wall_clock.py --data shakespeare.txt alone decoupled ddp
    unshare -rn .venv/bin/python lab/benchmarks/scripts/wall_clock.py --data shakespeare.txt --mbit 50 --rtt-ms 40 ddp

Prints one JSON line per method. The time runs from the moment at which all processes have loaded their data until all
of them hold the final model, so it includes joining. Each process has one thread, and DDP keeps the script's rate and
its batch per rank. `unconnected` is a control for the time: the trainers divide the steps, and exchange nothing.

With --mbit, the second process gets its own network namespace. Its IP packets pass through this script, which delays
them, so both methods run over real TCP on the same link. This needs Linux and `ip`.
"""

from __future__ import annotations

import argparse
import ctypes
import fcntl
import json
import multiprocessing
import os
import struct
import subprocess
import time
from concurrent.futures import ProcessPoolExecutor
from itertools import chain, islice, repeat
from multiprocessing.connection import Connection
from pathlib import Path
from queue import SimpleQueue
from threading import Barrier, Thread

import decoupled_diloco
import torch
from diloco_lab.benchmarks.processes import Processes
from diloco_lab.experiments.jobs import JOBS, Problem, TrainingJob
from diloco_lab.experiments.same_job import held_out_loss, optimizer_for, train_step
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import BatchSampler, DistributedSampler, TensorDataset

CLONE_NEWNET, TUNSETIFF, IFF_TUN_NO_PI = 0x40000000, 0x400454CA, 0x1001
MTU = 9000
"""Jumbo frames keep the forwarding from taking much CPU time."""
EXIT_SECONDS = 60
SUMMARY_FIELDS = ("sync_every", "merges", "merge_seconds_mean", "useful_share")


def open_link(rank: int, peer: Connection, given: argparse.Namespace) -> None:
    """Create the interface `wan` with the address 10.0.0.(rank + 1), and exchange its packets with `peer`."""
    if rank and ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot create a network namespace")
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"wan", IFF_TUN_NO_PI))
    ip("link set lo up", f"address add 10.0.0.{rank + 1}/24 dev wan", f"link set wan mtu {MTU} up")
    in_flight: SimpleQueue[tuple[float, bytes]] = SimpleQueue()

    def send() -> None:
        free_at = 0.0
        while packet := os.read(device, MTU):
            free_at = max(free_at, time.monotonic()) + 8 * len(packet) / (1e6 * given.mbit)
            in_flight.put((free_at + given.rtt_ms / 2000, packet))

    def delay() -> None:
        while True:
            arrives_at, packet = in_flight.get()
            time.sleep(max(0.0, arrives_at - time.monotonic()))
            peer.send_bytes(packet)

    def receive() -> None:
        while True:
            os.write(device, peer.recv_bytes())

    for target in (send, delay, receive):
        Thread(target=target, daemon=True).start()


def ip(*commands: str) -> None:
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


def train_in_lockstep(job: TrainingJob, problem: Problem, rank: int, ranks: int) -> int:
    optimizer, dataset = optimizer_for(job, problem.model), TensorDataset(*problem.train)
    batches = BatchSampler(DistributedSampler(dataset, ranks, rank), job.batch_size, drop_last=False)
    for step, rows in enumerate(batches):
        train_step(problem, optimizer, rows, job.rate(step / len(batches)))
    return len(batches)


def train_in_run(job: TrainingJob, problem: Problem, address: str) -> int:
    optimizer, dataset = optimizer_for(job, problem.model), problem.train[0]
    micro_batch = job.batch_size // job.accumulation_steps
    declared = decoupled_diloco.Job(
        epochs=1, dataset_size=len(dataset), batch_size=job.batch_size, accumulation=job.accumulation_steps
    )
    with decoupled_diloco.join(problem.model, optimizer, job=declared, address=address) as session:
        order = chain.from_iterable(repeat(session.sampler(dataset)))
        while rows := list(islice(order, session.accumulation_steps() * micro_batch)):
            loss = train_step(problem, optimizer, rows, session.learning_rate(job.rate))
            if not session.step(tokens=len(rows), loss=loss):
                break
        session.finish()
    return session.local_steps


def machine(  # noqa: PLR0917
    method: str, rank: int, port: int, peer: Connection, barrier: Barrier, given: argparse.Namespace
) -> dict[str, float]:
    torch.set_num_threads(1)
    torch.manual_seed(given.seed)
    job = JOBS[given.job]
    problem = job.problem(job.steps * job.batch_size, given.data)
    problem.model.train()
    if given.mbit:
        open_link(rank, peer, given)
    host, os.environ["GLOO_SOCKET_IFNAME"] = ("10.0.0.1", "wan") if given.mbit else ("127.0.0.1", "lo")
    barrier.wait()
    start = time.monotonic()
    if method == "decoupled":
        steps = train_in_run(job, problem, f"tcp://{host}:{port}")
    elif method == "ddp":
        torch.distributed.init_process_group("gloo", f"file://{given.store}", rank=rank, world_size=given.learners)
        model = DistributedDataParallel(problem.model, broadcast_buffers=False)
        steps = train_in_lockstep(job, problem._replace(model=model), rank, given.learners)
    elif method == "unconnected":
        steps = train_in_lockstep(job, problem, rank, given.learners)
    else:
        steps = train_in_lockstep(job, problem, 0, 1)
    barrier.wait()
    return {"seconds": round(time.monotonic() - start, 1), "steps": steps, "loss": held_out_loss(problem)}


def measure(method: str, given: argparse.Namespace) -> dict[str, float]:
    count = 1 if method == "alone" else given.learners
    context = multiprocessing.get_context("spawn")
    port = 0
    with Processes() as hub, context.Manager() as manager, ProcessPoolExecutor(count, context) as pool:
        given.store = hub.folder / "store"
        if method == "decoupled":
            _, port = hub.start_broker("broker", *["--host", "0.0.0.0", "--insecure"] * bool(given.mbit))  # noqa: S104
            options = f"--broker tcp://127.0.0.1:{port} --own-model --learners {count}"
            options += f" --compensation {given.compensation} --fragments {given.fragments}"
            hub.start_diloco("syncer", "syncer", *options.split(), "--dir", hub.folder / "run")
        ends = context.Pipe()
        barrier = manager.Barrier(count)
        futures = [pool.submit(machine, method, rank, port, ends[rank % 2], barrier, given) for rank in range(count)]
        row = max((future.result() for future in futures), key=lambda result: result["steps"])
        if method == "decoupled":
            hub.stop("syncer", EXIT_SECONDS)
            summary = json.loads((hub.folder / "run" / "summary.json").read_text("utf-8"))
            row |= {"learners": count, "fragments": given.fragments} | {name: summary[name] for name in SUMMARY_FIELDS}
        return row


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("methods", nargs="+", choices=("alone", "unconnected", "decoupled", "ddp"))
    parser.add_argument("--job", choices=JOBS, default="gpt")
    parser.add_argument("--data", type=Path, help="text for the GPT jobs")
    parser.add_argument("--seed", type=int, default=2)
    parser.add_argument("--learners", type=int, default=2)
    parser.add_argument("--compensation", default="auto")
    parser.add_argument("--fragments", type=int, default=0, help="0 = the run's default")
    parser.add_argument("--mbit", type=float, default=0, help="rate of each direction of the link; 0 = loopback")
    parser.add_argument("--rtt-ms", type=float, default=0)
    given = parser.parse_args()
    if given.mbit and given.learners != 2:
        parser.error("--mbit emulates one link, so it needs --learners 2")
    if subprocess.check_output(["ip", "route"]):
        parser.error("run this script under `unshare -rn`: it adds an interface, and starts a broker without keys")
    ip("link set lo up")
    for method in given.methods:
        setup = {"job": given.job, "method": method, "seed": given.seed, "mbit": given.mbit, "rtt_ms": given.rtt_ms}
        print(json.dumps(setup | measure(method, given)), flush=True)


if __name__ == "__main__":
    main()
