"""One learner without a session: the baseline for slowdown and quality.

A plain torch loop with the built-in model, text, batches and schedule, and nothing of the pipeline. Compare a learner's
step time in `diloco up --json` with `step_seconds`, and `val_loss_last` with `val_loss`, at the same settings.

    .venv/bin/python -P benchmarks/scripts/lone_learner.py --steps 600 --seed 0
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import time
from dataclasses import fields
from pathlib import Path

import torch
from decoupled_diloco.common.config import MODEL_SETTINGS, RunSettings, TaskSettings, flag
from decoupled_diloco.learner.task.catalogue import make_task
from decoupled_diloco.learner.task.task import Task
from torch import nn

CHOSEN = [field for field in fields(TaskSettings) if field.name not in MODEL_SETTINGS]


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=RunSettings().steps, help="inner steps (default %(default)s)")
    parser.add_argument("--seed", type=int, default=0, help="seed of the model and the batches (default %(default)s)")
    parser.add_argument("--threads", type=int, default=1, help="torch threads (default %(default)s)")
    parser.add_argument("--data", type=Path, help="text file or folder (default: the standard library)")
    for field in CHOSEN:
        default = getattr(TaskSettings(), field.name)
        parser.add_argument(flag(field.name), type=type(default), default=default, help="(default %(default)s)")
    return parser.parse_args()


def train(model: nn.Module, task: Task, *, steps: int, seed: int) -> list[float]:
    """Take `steps` inner steps; returns the seconds of each."""
    optimizers, batches = task.optimizers(model), task.batches(seed, "lone", 1)
    seconds = []
    for step in range(steps):
        start = time.perf_counter()
        task.inner_step(model, optimizers, next(batches), fraction=step / steps, local_step=step)
        seconds.append(time.perf_counter() - start)
    return seconds


def main() -> None:
    given = parse()
    torch.set_num_threads(given.threads)
    settings = TaskSettings(**{field.name: getattr(given, field.name) for field in CHOSEN})
    task = make_task(settings, given.data)
    print(f"trains on {task.data.source}", file=sys.stderr)
    model = task.model(given.seed)
    cpu = time.process_time()
    seconds = train(model, task, steps=given.steps, seed=given.seed)
    cpu = time.process_time() - cpu
    told = {
        "task": settings.to_map(),
        "seed": given.seed,
        "threads": given.threads,
        "steps": given.steps,
        "parameters": sum(p.numel() for p in model.parameters()),
        "tensors": len(list(model.parameters())),
        "tokens": given.steps * settings.tokens_per_step,
        "seconds": round(sum(seconds), 2),
        "cpu_seconds": round(cpu, 2),
        "step_seconds": round(statistics.median(seconds), 5),
        "val_loss": round(task.evaluate(model, "B", "full", given.seed), 4),
        "val_loss_choosing": round(task.evaluate(model, "A", "full", given.seed), 4),
    }
    print(json.dumps(told))


if __name__ == "__main__":
    main()
