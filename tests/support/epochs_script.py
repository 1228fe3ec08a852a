"""An ordinary script with accumulation and a schedule per step, which records what it trains on.

Arguments: the framework (torch, accelerate or fabric), and any of the traits `killed`, `slow`, `lagging`, `late` and
`workers`. A lagging learner takes twice as long for a step of any size, as a slower GPU would.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import decoupled_diloco
import torch
from torch.utils.data import DataLoader, DistributedSampler
from waiting import pace, wait_for

ROWS = 1280
EPOCHS = 4
BATCH = 8
ACCUMULATION = 2
ROW_SECONDS = 0.01


def records(place: Path) -> list[list[dict[str, Any]]]:
    """Return the micro-batches of each process that has trained."""
    return [list(map(json.loads, file.read_text().split("\n")[:-1])) for file in sorted(place.glob("batches-*"))]


def visits(place: Path) -> Counter[int]:
    return Counter(row for log in records(place) for batch in log for row in batch["rows"])


def main(framework: str, *traits: str) -> None:
    ranks = int(os.environ.get("WORLD_SIZE", "1"))
    is_second = os.environ.get("DILOCO_COPY") == "2"
    # The last second of a killed learner is repeated, so that run must not be too short.
    is_slower = "killed" in traits or ("slow" in traits and is_second)
    row_seconds = ROW_SECONDS * (3 if is_slower else 1)
    model: Any = torch.nn.Linear(1, 1)
    optimizer: Any = torch.optim.SGD(model.parameters(), 0.1)
    dataset: Any = range(ROWS)
    loader: Any = DataLoader(dataset, BATCH, shuffle=True, num_workers=2 * ("workers" in traits))
    # A scheduler that Accelerate has prepared steps once for each rank.
    steps = EPOCHS * len(loader) // ACCUMULATION // (1 if framework == "accelerate" else ranks)
    scheduler: Any = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, steps)
    backward: Any = torch.Tensor.backward
    if framework == "accelerate":
        from accelerate import Accelerator

        accelerator = Accelerator(cpu=True, gradient_accumulation_steps=ACCUMULATION)
        model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    elif framework == "fabric":
        from lightning.fabric import Fabric

        fabric = Fabric(accelerator="cpu")
        model, optimizer = fabric.setup(model, optimizer)
        loader = fabric.setup_dataloaders(loader)
    elif ranks > 1:
        torch.distributed.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(model)
        loader = DataLoader(dataset, BATCH, sampler=DistributedSampler(dataset))

    def loss_of(rows: torch.Tensor, epoch: int) -> torch.Tensor:
        with Path(f"batches-{os.getpid()}").open("a") as log:
            print(json.dumps({"rows": rows.tolist(), "epoch": epoch, "lr": optimizer.param_groups[0]["lr"]}), file=log)
        fixed_rows = BATCH if is_second else BATCH / 2
        pace(row_seconds * (fixed_rows if "lagging" in traits else len(rows)))
        return torch.nn.functional.mse_loss(model(rows[:, None] / ROWS), torch.ones(len(rows), 1))

    def train(epoch: int) -> None:
        for index, rows in enumerate(loader, 1):
            if "killed" in traits and is_second and (epoch, index) == (1, 30) and not Path("killed").exists():
                Path("killed").touch()
                os.kill(os.getpid(), signal.SIGKILL)
            if framework == "accelerate":
                with accelerator.accumulate(model):
                    accelerator.backward(loss_of(rows, epoch))
                    step()
                continue
            (fabric.backward if framework == "fabric" else backward)(loss_of(rows, epoch) / ACCUMULATION)
            if index % ACCUMULATION == 0:
                step()

    def step() -> None:
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()

    if "late" in traits:
        wait_for(lambda: visits(Path()).total() >= ROWS * EPOCHS / 2, "half of the job is done", 600, pause_seconds=0.2)
    accumulation = None if framework == "accelerate" else ACCUMULATION
    with decoupled_diloco.join_epochs(
        model, optimizer, loader, scheduler, epochs=EPOCHS, accumulation=accumulation
    ) as loop:
        for epoch in loop:
            train(epoch)
            validated = [parameter.item() for parameter in model.parameters()]
    Path(f"final-{os.getpid()}").write_text(json.dumps(validated))


if __name__ == "__main__":
    main(*sys.argv[1:])
