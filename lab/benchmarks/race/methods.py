"""The training loop of each method. The referee runs this module on each machine."""

from __future__ import annotations

import socket
import sys
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from typing import Any, cast

import decoupled_diloco
import msgspec
import torch
import torch.distributed as dist
from decoupled_diloco.common.files import replacing
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from ...experiments.pretraining_recipe import Transformer
from ..link import Link
from .events import MACHINES
from .trials import SLOW_LINK, UNTUNED, Trial
from .worker import JOB, MICRO_BATCH_ROWS, Worker

CHECKPOINT_EVERY_STEPS = 10
"""DDP loses little work at this interval, and on the slow link saving takes far less time than one step."""
SHARDS = 64
LIGHTHOUSE_ADDRESS = f"{Link.near_host}:29510"
HEARTBEAT_TIMEOUT_MS = 1000
"""torchft's survivor waits this long for a killed machine. The default of 5 s is meant for much longer jobs."""


def train_alone(worker: Worker) -> None:
    for step in range(worker.trial.steps):
        worker.scheduled_step(worker.model, step)
    worker.finish()


def train_with_ddp(worker: Worker) -> None:
    """Train under torchrun, which restarts both ranks after a failure. They share the checkpoint at no cost."""
    dist.init_process_group("gloo")
    checkpoint = worker.folder / "checkpoint.pt"
    first_step = 0
    if checkpoint.exists():
        state = torch.load(checkpoint, weights_only=True)
        _load_state(worker, state)
        first_step = state["steps"]
    model = DistributedDataParallel(worker.model, gradient_as_bucket_view=True)
    if worker.situation.megabit == SLOW_LINK.megabit:
        # PowerSGD sends less, but in several consecutive all-reduces, each of which pays for its round trips.
        model.register_comm_hook(None, fp16_compress_hook)
    saves_checkpoints = worker.situation.has_kill and worker.machine == "near"
    for step in range(first_step, worker.trial.steps):
        if saves_checkpoints and step % CHECKPOINT_EVERY_STEPS == 0:
            with replacing(checkpoint) as temporary, temporary.open("wb") as file:
                torch.save(_state(worker) | {"steps": step}, file)
        worker.scheduled_step(model, step)
        worker.note_synchronization()
    worker.finish()
    dist.destroy_process_group()


def train_with_torchft(worker: Worker) -> None:
    """Train with Streaming DiLoCo, with one fragment per block. A restarted machine gets its state from the other."""
    lighthouse = None
    if worker.machine == "near":
        # torchft is optional, so it is imported by name, which keeps type checks independent of it.
        lighthouse = import_module("torchft.coordination").LighthouseServer(
            bind=LIGHTHOUSE_ADDRESS, min_replicas=1, join_timeout_ms=60_000, heartbeat_timeout_ms=HEARTBEAT_TIMEOUT_MS
        )
    store = dist.TCPStore(socket.gethostname(), 0, is_master=True, wait_for_workers=False)  # type: ignore[attr-defined]
    manager = _torchft_manager(worker, store)
    outer = worker.trial.outer or UNTUNED
    model = cast("Transformer", worker.model)
    fragments = [
        nn.ModuleList([model.embedding, model.positions, model.blocks[0]]),
        nn.ModuleList([model.blocks[1], model.head]),
    ]
    outer_optimizers = [
        torch.optim.SGD(fragment.parameters(), lr=outer.lr, momentum=outer.momentum, nesterov=outer.momentum > 0)
        for fragment in fragments
    ]
    diloco = import_module("torchft.local_sgd").DiLoCo(
        manager,
        fragments,
        worker.optimizer,
        outer_optimizers,
        sync_every=outer.sync_every,
        fragment_sync_delay=outer.delay,
        fragment_update_alpha=outer.alpha,
        use_bucketization=True,  # otherwise each tensor pays for its own round trips
    )
    if not worker.is_restarted:
        worker.wait_for_peer()
        # Connect before the clock starts, as the other methods do. The first quorum can form before the far machine's
        # heartbeat arrives, and starting from that one would make the first all-reduce time out.
        while manager.num_participants() < len(MACHINES):
            manager.start_quorum()
    round_steps = outer.sync_every // len(fragments)
    with diloco:
        while manager.current_step() * round_steps < worker.trial.steps:
            for offset in range(round_steps):
                round_number = manager.current_step()  # it jumps when a restarted machine catches up
                worker.scheduled_step(model, round_number * round_steps + offset)
            has_committed = manager.current_step() > round_number
            if has_committed and manager.num_participants() == len(MACHINES):
                worker.note_synchronization()
    _average_replicas(manager, model)
    worker.finish()
    manager.shutdown(wait=False)
    if lighthouse is not None:
        lighthouse.shutdown()


def train_decoupled(worker: Worker) -> None:
    job = decoupled_diloco.Job(steps=worker.trial.steps, batch_size=JOB.batch_size, accumulation=JOB.accumulation_steps)
    shards = decoupled_diloco.Shards(SHARDS, lambda index: worker.micro_batches[index::SHARDS])
    with decoupled_diloco.join(worker.model, worker.optimizer, job=job) as session:
        first_versions = session.adapter.versions
        for micro_batches in session.steps(shards):
            loss = worker.step(worker.model, micro_batches, session.learning_rate(JOB.rate))
            session.step(tokens=len(micro_batches) * MICRO_BATCH_ROWS, loss=loss)
            if session.adapter.versions != first_versions:
                worker.note_synchronization()
        worker.finish()


def _average_replicas(manager: Any, model: nn.Module) -> None:
    """Merge the steps since each fragment's last synchronization, as the end of a decoupled run does."""
    manager.start_quorum()
    vector = parameters_to_vector(model.parameters()).detach()
    manager.allreduce(vector).wait()
    if not manager.should_commit():
        raise RuntimeError("torchft's final all-reduce failed")
    vector_to_parameters(vector, model.parameters())


def _torchft_manager(worker: Worker, store: Any) -> Any:
    torchft = import_module("torchft")
    return torchft.Manager(
        pg=torchft.ProcessGroupGloo(timeout=timedelta(seconds=10)),
        load_state_dict=lambda state: _load_state(worker, state),
        state_dict=lambda: _state(worker),
        min_replica_size=1,
        use_async_quorum=False,
        replica_id=worker.machine,
        rank=0,
        world_size=1,
        store_addr=store.host,
        store_port=store.port,
        lighthouse_addr=f"http://{LIGHTHOUSE_ADDRESS}",
        init_sync=False,  # the seed gives both machines the same weights
    )


def _state(worker: Worker) -> dict[str, Any]:
    return {"model": worker.model.state_dict(), "optimizer": worker.optimizer.state_dict()}


def _load_state(worker: Worker, state: dict[str, Any]) -> None:
    worker.model.load_state_dict(state["model"])
    worker.optimizer.load_state_dict(state["optimizer"])


LOOPS = {
    "alone": train_alone,
    "ddp": train_with_ddp,
    "torchft": train_with_torchft,
    "torchft-untuned": train_with_torchft,
    "torchft-balanced": train_with_torchft,
    "decoupled": train_decoupled,
}


def main(folder: Path, machine: str) -> None:
    torch.set_num_threads(1)
    trial = msgspec.json.decode((folder / "trial.json").read_bytes(), type=Trial)
    LOOPS[trial.method](Worker(trial, machine, folder))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
