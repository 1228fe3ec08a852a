"""The table of a run's checkpoints, for `diloco status` and the final summary."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from rich.table import Column, Table

from ..common.printable import printable
from ..common.run.evaluation import from_evaluator
from ..common.run.folder import RunFolder
from ..common.units import size
from ..syncer.storage.backend import open_storage, reported
from ..syncer.storage.catalog import KeptModel, kept_models

SHOWN_CHECKPOINTS = 10
"""The table shows at most this many checkpoints, from the oldest to the newest, and the best one."""


def read_checkpoints(folder: RunFolder | None, location: str = "") -> list[KeptModel]:
    """List the checkpoints in the storage at `location`, by default that of `folder`. Raises DilocoError."""
    location = location or (folder.storage_location if folder else "")
    if not location:
        return []
    with reported(open_storage(location)) as storage:
        return kept_models(storage, from_evaluator(folder.evaluations()) if folder else ())


def to_json(model: KeptModel) -> dict[str, Any]:
    evaluation = model.evaluation
    return {
        "step": model.step,
        "bytes": model.size_bytes,
        "training_loss": model.training_loss,
        "evaluation_loss": evaluation.loss if evaluation else None,
        "evaluation_step": evaluation.step if evaluation else None,
        "best": model.is_best,
    }


def checkpoint_table(models: Sequence[KeptModel]) -> Table:
    metric = next((printable(model.evaluation.metric) for model in models if model.evaluation), "evaluation")
    numbers = [Column(name, justify="right") for name in ("checkpoint at step", "size", "training loss")]
    table = Table(*numbers, metric, "", box=None, padding=(0, 2, 0, 0), header_style="dim")
    spaced = {i * (len(models) - 1) // (SHOWN_CHECKPOINTS - 1) for i in range(SHOWN_CHECKPOINTS)}
    shown = [model for index, model in enumerate(models) if index in spaced or model.is_best]
    if len(shown) < len(models):
        table.caption = f"{len(shown)} of {len(models)} checkpoints; --json lists them all"
        table.caption_justify = "left"
    for model in shown:
        evaluated = "-"
        if (evaluation := model.evaluation) is not None:
            evaluated = f"{evaluation.loss:.4g}" + ("" if model.is_evaluated else f" at step {evaluation.step}")
        training = "-" if model.training_loss is None else f"{model.training_loss:.4g}"
        mark = "best" if model.is_best else ""
        table.add_row(str(model.step), size(model.size_bytes or None), training, evaluated, mark)
    return table
