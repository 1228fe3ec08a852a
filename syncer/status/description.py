"""Describes a run's model and training settings, for the dashboard and the report. No I/O."""

from __future__ import annotations

from typing import Any

from ...common.config import TaskSettings
from ...common.redaction import public_name
from ...common.tensors.fragments import Layout


def describe_training(layout: Layout, task: TaskSettings | None) -> dict[str, Any]:
    """Return the fields of `RunMetrics` that follow from the model and from the built-in learner's settings."""
    name = public_name(layout.provenance.base)
    rank = layout.provenance.adapter.get("r")
    metrics: dict[str, Any] = {"parameters": layout.parameters}
    if task is not None:
        name = "byte-level transformer" if task.task == "text" else task.task
        metrics |= {"batch_sequences": task.batch_sequences, "peak_lr": task.inner_lr}
    adapter = f"LoRA rank {rank}" if isinstance(rank, int) and 0 < rank <= layout.parameters else ""
    return metrics | {"model_name": ", ".join(filter(None, (name, adapter)))}
