"""The script of the runs in tests/upgrade/releases: `python upgrade_script.py shards|table`. It logs each step.

Its calls may follow the API, but its model, data and job must stay as they are, since the recorded runs continue it.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Any

import torch
from decoupled_diloco import Job, Shards, join
from torch.utils.data import DataLoader
from waiting import pace

SHARDS = 8
SHARD_ROWS = 200
ROWS = SHARDS * SHARD_ROWS
MICRO_BATCH = 4
ACCUMULATION = 2
STEPS = ROWS // (MICRO_BATCH * ACCUMULATION)


def open_shard(index: int) -> range:
    return range(index * SHARD_ROWS, (index + 1) * SHARD_ROWS)


def main(data: str) -> None:
    model = torch.nn.Linear(8, 8)
    optimizer = torch.optim.SGD(model.parameters())
    length: dict[str, Any] = {"steps": STEPS} if data == "shards" else {"epochs": 1, "dataset_size": ROWS}
    dataset: Any = Shards(SHARDS, open_shard) if data == "shards" else list(range(ROWS))
    job = Job(**length, batch_size=MICRO_BATCH * ACCUMULATION, accumulation=ACCUMULATION)
    with join(model, optimizer, job=job) as session:
        for micro_batches in session.steps(DataLoader(dataset, MICRO_BATCH, shuffle=data == "table")):
            rows = torch.cat(micro_batches).tolist()
            rate = session.learning_rate(lambda fraction: 1 - fraction)
            loss = (model(torch.randn(64, 8)) - 10).square().mean()
            step = {"step": session.progress.step, "rate": rate, "loss": loss.item(), "rows": rows}
            with Path(f"steps-{os.getpid()}.jsonl").open("a") as log:
                print(json.dumps(step), file=log)
            optimizer.param_groups[0]["lr"] = 0.04 * rate
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            pace(float(os.environ.get("SECONDS_PER_STEP", "0.02")))
            session.step(tokens=len(rows), loss=loss)
            session.log({"rate": rate})


def logged_steps(folder: Path) -> list[dict[str, Any]]:
    """Return the steps that all copies of the script have logged in `folder`, in order."""
    lines = [line for file in folder.glob("steps-*.jsonl") for line in file.read_text().splitlines()]
    return sorted(map(json.loads, lines), key=lambda each: each["step"])


if __name__ == "__main__":
    main(sys.argv[1])
