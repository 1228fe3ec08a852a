"""Trainers with gradient accumulation, whose gradient is 1 exactly if the micro-batches are scaled correctly."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import decoupled_diloco
import lightning.pytorch as pl
import torch
import transformers
from torch import Tensor, nn
from torch.utils.data import DataLoader
from waiting import pace

ACCUMULATION, STEPS, MICRO_BATCH_SECONDS = 6, 500, 0.02
RANK, RANKS = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
ROWS: Any = [{"x": torch.tensor([float(row)])} for row in range(ACCUMULATION * STEPS)]


class Model(pl.LightningModule):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(8))
        self.optimizer = torch.optim.SGD(self.parameters(), lr=1e-3)
        self.micro_batches = 0

    def forward(self, x: Tensor) -> dict[str, Tensor]:
        pace(MICRO_BATCH_SECONDS)
        self.micro_batches += 1
        gradient = (2 * RANK + 1) / RANKS  # only its mean over the ranks is 1
        return {"loss": gradient * self.weight.sum() + 0 * x.sum()}

    def training_step(self, batch: Any) -> Any:
        return self(**batch)

    def configure_optimizers(self) -> Any:
        return self.optimizer


def train(
    library: str, address: str, should_stop: Callable[[list[int]], bool], *, resume: bool = False, device: str = "cpu"
) -> list[int]:
    """Train until `should_stop`, save a checkpoint, and return the number of micro-batches in each step."""
    model, sizes = Model(), []

    def check_step(*_: object) -> None:
        assert model.weight.grad is not None
        assert model.weight.device.type == device
        torch.testing.assert_close(model.weight.grad.cpu(), torch.ones(8))
        sizes.append(model.micro_batches)
        model.micro_batches = 0
        if library == "huggingface":
            trainer.control.should_training_stop = trainer.control.should_save = should_stop(sizes)
        else:
            trainer.should_stop = should_stop(sizes)

    model.optimizer.register_step_post_hook(check_step)
    if library == "huggingface":
        batch = {"per_device_train_batch_size": 1, "gradient_accumulation_steps": ACCUMULATION}
        args = transformers.TrainingArguments("out", max_steps=STEPS, max_grad_norm=0, use_cpu=device == "cpu", **batch)
        trainer = transformers.Trainer(model, args, train_dataset=ROWS, optimizers=(model.optimizer, None))
        decoupled_diloco.attach(trainer, address, stop_run=False)
        trainer.args._n_gpu = min(1, trainer.args.n_gpu)  # with several GPUs, it would use nn.DataParallel
        trainer.train(resume_from_checkpoint=resume)
        trainer.accelerator.wait_for_everyone()
        saved = torch.load(f"out/checkpoint-{trainer.state.global_step}/training_args.bin", weights_only=False)
        assert args.gradient_accumulation_steps == saved.gradient_accumulation_steps == ACCUMULATION
    else:
        saver = pl.callbacks.ModelCheckpoint("out", every_n_train_steps=1, save_last=True, save_top_k=0)
        options = {"accelerator": device, "devices": RANKS, "logger": False, "callbacks": [saver]}
        trainer = pl.Trainer(max_steps=STEPS, accumulate_grad_batches=ACCUMULATION, **options)
        decoupled_diloco.attach(trainer, address, stop_run=False)
        trainer.fit(model, DataLoader(ROWS, shuffle=True), ckpt_path="out/last.ckpt" if resume else None)
        assert trainer.accumulate_grad_batches == ACCUMULATION
    return sizes


@contextmanager
def peer(address: str) -> Iterator[None]:
    """Train the same job in a plain loop in the background, until the block exits."""

    def loop() -> None:
        job = decoupled_diloco.Job(
            steps=STEPS, dataset_size=len(ROWS), batch_size=ACCUMULATION, accumulation=ACCUMULATION
        )
        with decoupled_diloco.join(Model(), None, address=address, job=job) as session:
            while not done.wait(MICRO_BATCH_SECONDS * session.accumulation_steps()):
                session.step(session.accumulation_steps())

    done = threading.Event()
    with ThreadPoolExecutor() as pool:
        result = pool.submit(loop)
        try:
            yield
        finally:
            done.set()
        result.result()


def main(library: str, address: str) -> None:
    """Train as one rank of a mesh, until ten steps were divided. The file `started` appears after the first step."""

    def should_stop(sizes: list[int]) -> bool:
        Path("started").touch()
        return sum(size < ACCUMULATION for size in sizes) >= 10

    sizes = train(library, address, should_stop)
    assert sizes[-1] < sizes[0] == ACCUMULATION


if __name__ == "__main__":
    main(*sys.argv[1:])
