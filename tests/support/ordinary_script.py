"""Usage: ordinary_script.py API HABIT. Records the sizes of its training batches and its validation losses."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Any

import decoupled_diloco
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader
from waiting import pace

API, HABIT = sys.argv[1:]
BATCH = 16
EPOCHS = 6
RATE = 0.005

torch.manual_seed(0)
ROWS: Any = [{"inputs": inputs, "labels": int(inputs[0] > 0)} for inputs in torch.randn(60 * BATCH, 8)]
sizes: list[int] = []
losses: list[float] = []


class Classifier(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(8, 2)

    def forward(self, inputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
        scores = self.linear(inputs)
        if HABIT == "negatives":
            loss = cross_entropy(scores @ scores.T, torch.arange(len(scores)))
        else:
            loss = cross_entropy(scores, labels, weight=torch.tensor([1.0, 9.0]) if HABIT == "weights" else None)
        if torch.is_grad_enabled():
            sizes.append(len(inputs))
            pace(0.02)
        else:
            losses.append(loss.item())
        return {"loss": loss}


def is_skipped(batch: dict[str, Tensor]) -> bool:
    return HABIT in ("skip", "break") and len(batch["inputs"]) < BATCH


def train_with_huggingface(model: Classifier) -> None:
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        "out",
        per_device_train_batch_size=BATCH,
        per_device_eval_batch_size=len(ROWS),
        num_train_epochs=EPOCHS,
        learning_rate=RATE,
        eval_strategy="epoch",
        save_strategy="no",
        use_cpu=True,
    )
    Trainer(model, arguments, train_dataset=ROWS, eval_dataset=ROWS).train()


def train_with_lightning(model: Classifier) -> None:
    from lightning import LightningModule, Trainer

    class Module(LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, batch: dict[str, Tensor]) -> Any:
            return None if is_skipped(batch) else self.model(**batch)

        def validation_step(self, batch: dict[str, Tensor]) -> None:
            self.model(**batch)

        def configure_optimizers(self) -> Any:
            return torch.optim.Adam(self.parameters(), RATE)

    trainer = Trainer(max_epochs=EPOCHS, num_sanity_val_steps=0, logger=False, enable_progress_bar=False)
    trainer.fit(Module(), DataLoader(ROWS, BATCH, shuffle=True), DataLoader(ROWS, len(ROWS)))


def train_with_epochs(model: Classifier) -> None:
    optimizer = torch.optim.Adam(model.parameters(), RATE)
    loader = DataLoader(ROWS, BATCH, shuffle=True, num_workers=2)
    with decoupled_diloco.join_epochs(model, optimizer, loader, epochs=EPOCHS) as loop:
        for _ in loop:
            for batch in loader:
                if not is_skipped(batch):
                    optimizer.zero_grad()
                    model(**batch)["loss"].backward()
                    optimizer.step()
                elif HABIT == "break":
                    break
            with torch.no_grad():
                model(**torch.utils.data.default_collate(ROWS))


TRAINERS = {"huggingface": train_with_huggingface, "lightning": train_with_lightning, "epochs": train_with_epochs}
TRAINERS[API](Classifier())
Path(f"{os.environ['DILOCO_NAME']}.json").write_text(json.dumps({"sizes": sizes, "losses": losses}))
