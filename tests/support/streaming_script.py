"""A Trainer on a stream of numbered rows, which it logs: `python streaming_script.py LIBRARY STREAM WORKERS`."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, IterableDataset
from waiting import pace

STEPS, BATCH, ACCUMULATION, EVALUATE_EVERY = 200, 4, 2, 50
VALIDATION: Any = [{"row": 0}]
NAME = os.environ.get("DILOCO_NAME", "alone")
RANK = int(os.environ.get("RANK", "0"))
RANKS = int(os.environ.get("WORLD_SIZE", "1"))


def rows_of(files: list[int]) -> Iterator[dict[str, int]]:
    for file in files:
        yield from ({"row": 1000 * file + row} for row in range(250 + 7 * file))


class Files(IterableDataset[dict[str, int]]):
    def __init__(self, files: range) -> None:
        self.files = list(files)

    def __iter__(self) -> Iterator[dict[str, int]]:
        return rows_of(self.files)


def stream(kind: str) -> Any:
    own = {"plain": range(16), "by-site": range(NAME.endswith("2"), 16, 2), "by-rank": range(RANK, 16, RANKS)}
    if kind in own:
        return Files(own[kind])
    import datasets

    files = datasets.IterableDataset.from_generator(rows_of, gen_kwargs={"files": list(range(16))})
    return {"files": files, "shuffled": files.shuffle(seed=0, buffer_size=100), "held-out": files.skip(100)}[kind]


class Model(nn.Linear):
    def forward(self, row: Tensor) -> Any:
        with Path(f"{'rows' if self.training else 'evaluations'}-{NAME}-{RANK}.txt").open("a") as log:
            print(*row.tolist(), file=log)
        pace(0.03)
        x = torch.sin(row[:, None] * torch.arange(1.0, 9))
        return {"loss": (super().forward(x) - x.flip(1)).square().mean()}


def with_huggingface(data: Any, workers: int) -> None:
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        "out",
        max_steps=STEPS,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATION,
        dataloader_num_workers=workers,
        eval_strategy="steps",
        eval_steps=EVALUATE_EVERY,
        prediction_loss_only=True,
        save_strategy="no",
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
    )
    Trainer(Model(8, 8), arguments, train_dataset=data, eval_dataset=VALIDATION).train()


def with_lightning(data: Any, workers: int) -> None:
    from lightning.pytorch import LightningModule, Trainer

    class Module(LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.model = Model(8, 8)

        def training_step(self, batch: dict[str, Tensor]) -> Any:
            return self.model(**batch)["loss"]

        validation_step = training_step

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters())

    Trainer(
        max_steps=STEPS,
        accumulate_grad_batches=ACCUMULATION,
        val_check_interval=EVALUATE_EVERY * ACCUMULATION,
        num_sanity_val_steps=0,
        accelerator="cpu",
        devices=RANKS,
        logger=False,
        enable_progress_bar=False,
    ).fit(Module(), DataLoader(data, BATCH, num_workers=workers), DataLoader(VALIDATION))


if __name__ == "__main__":
    library, kind, count = sys.argv[1:]
    {"huggingface": with_huggingface, "lightning": with_lightning}[library](stream(kind), int(count))
