"""One small model, trained in a run by each library that has an adapter, until the run ends."""

from __future__ import annotations

import math
import os
import signal
import threading
from collections.abc import Callable, Iterator
from itertools import cycle
from tempfile import TemporaryDirectory
from typing import Any

import decoupled_diloco
import torch
import transformers
from accelerate import Accelerator
from accelerate.state import AcceleratorState
from decoupled_diloco.adapters import lightning
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor, nn

VOCABULARY, WIDTH, LENGTH, BATCH = 32, 24, 16, 16
MOST_STEPS, RATE = 20_000, 5e-2
STEP_SECONDS = 0.05
"""Far longer than a step's computation, so that two learners are equally fast even on a busy machine."""


class Model(nn.Module):
    """Predicts the next token. It has tied and frozen tensors, a scalar, an empty one, one of a prime length, and
    rows that no token uses.
    """

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.embed = nn.Embedding(VOCABULARY, WIDTH)
        self.frozen = nn.Linear(WIDTH, WIDTH).requires_grad_(requires_grad=False)
        self.scale = nn.Parameter(torch.ones(()))
        self.empty = nn.Parameter(torch.zeros(0, 8))
        self.prime = nn.Parameter(torch.zeros(257))
        self.bias = nn.Embedding(1000, VOCABULARY)
        nn.init.zeros_(self.bias.weight)
        self.head = nn.Linear(WIDTH, VOCABULARY, bias=False)
        self.head.weight = self.embed.weight

    def forward(self, input_ids: Tensor) -> dict[str, Tensor]:
        hidden = self.frozen(self.embed(input_ids)) * self.scale + self.empty.sum() + self.prime.mean()
        logits = self.head(hidden) + self.bias(input_ids)
        return {"loss": nn.functional.cross_entropy(logits[:, :-1].flatten(0, 1), input_ids[:, 1:].flatten())}


def rows(seed: int, number: int = 8000) -> Any:
    """Sequences in which two of three tokens follow from the one before."""
    random = torch.Generator().manual_seed(seed)
    tokens = torch.randint(VOCABULARY, (number, LENGTH), generator=random)
    follows = torch.rand(number, LENGTH, generator=random) < 2 / 3
    for place in range(1, LENGTH):
        tokens[:, place] = torch.where(follows[:, place], (5 * tokens[:, place - 1] + 1) % VOCABULARY, tokens[:, place])
    return [{"input_ids": row} for row in tokens]


def with_huggingface(
    address: str, model: nn.Module, *, optimizer: Any = None, data: Any = None, compiles: bool = False, **options: Any
) -> None:
    with TemporaryDirectory() as folder:
        arguments = transformers.TrainingArguments(
            output_dir=folder,
            max_steps=MOST_STEPS,
            learning_rate=RATE,
            per_device_train_batch_size=BATCH,
            save_strategy="no",
            report_to="none",
            use_cpu=True,
            disable_tqdm=True,
            torch_compile=compiles,
            torch_compile_backend="eager" if compiles else None,
        )
        trainer = transformers.Trainer(model, arguments, train_dataset=data or rows(0), optimizers=(optimizer, None))
        decoupled_diloco.attach(trainer, address, **options)
        trainer.train()


class Module(LightningModule):  # type: ignore[misc]
    def __init__(self, model: nn.Module, optimizer: Any) -> None:
        super().__init__()
        self.model, self.given = model, optimizer

    def training_step(self, batch: dict[str, Tensor], _: int) -> Any:
        return self.model(**batch)["loss"]

    def configure_optimizers(self) -> Any:
        optimizer = self.given or torch.optim.AdamW(self.parameters(), lr=RATE, weight_decay=0)
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, MOST_STEPS)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


def with_lightning(
    address: str, model: nn.Module, *, optimizer: Any = None, data: Any = None, compiles: bool = False, **options: Any
) -> None:
    compiled: Any = torch.compile(model, backend="eager") if compiles else model
    module = Module(compiled, optimizer)
    Trainer(
        max_steps=MOST_STEPS,
        accelerator="cpu",
        devices=1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[lightning.DilocoCallback(address, **options)],
    ).fit(module, batches(data))


def with_accelerate(
    address: str, model: nn.Module, *, optimizer: Any = None, data: Any = None, compiles: bool = False, **options: Any
) -> None:
    AcceleratorState._reset_state(reset_partial_state=True)  # other settings than those of the last test
    accelerator: Any = Accelerator(cpu=True, dynamo_backend="eager" if compiles else None)
    optimizer = optimizer or torch.optim.AdamW(model.parameters(), lr=RATE, weight_decay=0)
    model, optimizer, loaded = accelerator.prepare(model, optimizer, batches(data))
    with decoupled_diloco.join(model, optimizer, address=address, **options) as session:
        for batch in loaded:
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
            if not session.step(tokens=batch["input_ids"].numel()):
                break


def batches(data: Any) -> Any:
    return torch.utils.data.DataLoader(data or rows(0), batch_size=BATCH)


LIBRARIES: dict[str, Callable[..., None]] = {
    "huggingface": with_huggingface,
    "lightning": with_lightning,
    "accelerate": with_accelerate,
}


def loss(model: Model) -> float:
    """Loss on sequences that no learner trains on."""
    with torch.no_grad():
        return float(model(torch.stack([row["input_ids"] for row in rows(99)]))["loss"])


class KilledRows(torch.utils.data.IterableDataset[dict[str, Tensor]]):
    """Training begins once all learners have joined. Its process is killed (kill -9) after `steps`."""

    def __init__(self, seed: int, all_joined: Any, steps: float) -> None:
        self.seed, self.all_joined, self.steps = seed, all_joined, steps

    def __iter__(self) -> Iterator[dict[str, Tensor]]:
        self.all_joined.wait()
        for place, row in enumerate(cycle(rows(self.seed, 20_000))):
            if place == self.steps * BATCH:
                os.kill(os.getpid(), signal.SIGKILL)
            if place % BATCH == 0:
                threading.Event().wait(STEP_SECONDS)
            yield row


def learn(library: str, address: str, name: str, data: Any, **options: Any) -> None:
    """Main function of a learner's process."""
    torch.set_num_threads(1)
    LIBRARIES[library](address, Model(), data=data, name=name, **options)


def learn_from_a_stream(library: str, address: str, name: str, all_joined: Any) -> None:
    from datasets import IterableDataset
    from datasets.iterable_dataset import ExamplesIterable

    # from_generator() would pickle the barrier.
    examples = ExamplesIterable(lambda: enumerate(KilledRows(0, all_joined, math.inf)), {})
    learn(library, address, name, IterableDataset(examples), share_rows=False)
