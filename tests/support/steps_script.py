"""A loop over Session.steps() on numbered rows, which it logs: `python steps_script.py LOADER`."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path
from typing import Any

import torch
from decoupled_diloco import Job, Session, Shards, join
from torch import distributed
from torch.utils.data import DataLoader
from waiting import pace

SHARDS, SHARD_ROWS, BATCH, ACCUMULATION = 8, 200, 4, 2
ROWS = SHARDS * SHARD_ROWS
NAME = os.environ.get("DILOCO_NAME", "alone")
RANK = int(os.environ.get("RANK", "0"))
RANKS = int(os.environ.get("WORLD_SIZE", "1"))
POSITION = Path(f"position-{NAME}.pt")


def open_shard(index: int) -> range:
    return range(index * SHARD_ROWS, (index + 1) * SHARD_ROWS)


def make_loader(kind: str, session: Session) -> Any:
    if kind != "stateful":
        return DataLoader(Shards(SHARDS, open_shard), BATCH, num_workers=2 if kind == "workers" else 0)
    from torchdata.stateful_dataloader import StatefulDataLoader

    loader = StatefulDataLoader(range(ROWS), BATCH, sampler=session.sampler(range(ROWS)))
    if POSITION.exists():
        loader.load_state_dict(torch.load(POSITION))
    return loader


def main(kind: str) -> None:
    if RANKS > 1:
        distributed.init_process_group("gloo")
    model = torch.nn.Linear(1, 1)
    batch_size = BATCH * ACCUMULATION * RANKS
    passes = {"last-pass": 2, "long": 100}.get(kind, 1)
    job = Job(steps=passes * ROWS // batch_size, batch_size=batch_size, accumulation=ACCUMULATION)
    if kind == "stateful":
        job = Job(epochs=1, dataset_size=ROWS, batch_size=batch_size, accumulation=ACCUMULATION)
    with join(model, None, job=job, optional=True) as session:
        loader = make_loader(kind, session)
        for micro_batches in session.steps(loader, max_passes=1 if kind == "last-pass" else None):
            with Path(f"rows-{NAME}-{RANK}.txt").open("a") as log:
                print(*torch.cat(micro_batches).tolist(), file=log)
            pace(float(os.environ.get("SECONDS_PER_BATCH", "0.02")) * len(micro_batches))
            model.bias.data += session.learning_rate(lambda fraction: 1 - fraction)
            session.step(tokens=sum(map(len, micro_batches)))
            if session.should_checkpoint() and session.preempted:
                Path(f"checkpoint-{NAME}").touch()
            if kind == "stateful" and NAME == "learner-2" and session.local_steps == 40 and not POSITION.exists():
                torch.save(loader.state_dict(), POSITION)
                os.kill(os.getpid(), signal.SIGKILL)
    Path(f"final-{NAME}").touch()
    if RANKS > 1:
        distributed.destroy_process_group()


def trained(folder: Path) -> list[int]:
    return [int(row) for file in sorted(folder.glob("rows-*.txt")) for row in file.read_text().split()]


if __name__ == "__main__":
    main(sys.argv[1])
