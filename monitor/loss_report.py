"""Run report: metrics.csv, and loss.png with the baselines of models that need no training.

Both are made from evaluations.jsonl and text.json, which the evaluator writes into the run's folder. They can be
written at any time, also during a run or after one that was aborted.
"""

from __future__ import annotations

import csv
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from ..common.files import replacing
from ..common.log import get_logger
from ..common.printable import printable
from ..common.run.folder import REPORTED_PART, RunFolder
from .read_status import loss_unit

if TYPE_CHECKING:
    from matplotlib.axes import Axes

log = get_logger("report")

COLUMNS = ("seconds", "t", "part", "size", "val_loss", "cpu_seconds")
LETTERS = 160
LINE, MARK = "#1f5fa8", "#8a8a8a"
Rows = Sequence[Mapping[str, Any]]
"""Evaluations, as `RunFolder.evaluations` returns them."""


def _read_text_facts(folder: Path) -> dict[str, Any]:
    """Facts on the run's text: source, tokens, sha256, holds_out, baselines {part: {uniform, unigram, bigram}}."""
    path = folder / "text.json"
    try:
        facts: dict[str, Any] = json.loads(path.read_text(encoding="utf-8"))
        texts = isinstance(facts["source"], str) and isinstance(facts["sha256"], str)
        marks = [nats for part in facts.get("baselines", {}).values() for nats in part.values()]
        if texts and all(isinstance(number, int | float) for number in (facts["tokens"], *marks)):
            return facts
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError):
        pass
    log.warning("text_facts_unreadable", file=path.name)
    return {}


def write_report(folder: RunFolder) -> list[Path]:
    """Write metrics.csv, with a row for each evaluation, and if there is one, loss.png; returns the written files."""
    evaluations, metrics, plot = folder.evaluations(), folder.path / "metrics.csv", folder.path / "loss.png"
    with replacing(metrics) as aside, aside.open("w", newline="", encoding="utf-8") as file:
        columns = (*COLUMNS, "perplexity") if loss_unit(evaluations) == "token" else COLUMNS
        table = csv.DictWriter(file, columns, restval=0.0, extrasaction="ignore")
        table.writeheader()
        table.writerows(evaluations)
    if not evaluations:
        return [metrics]
    _draw_loss(plot, evaluations, _read_text_facts(folder.path))
    return [metrics, plot]


def _draw_loss(path: Path, evaluations: Rows, text: dict[str, Any]) -> None:
    """Plot validation loss over global steps as a PNG, with the baselines of the same part."""
    from matplotlib.figure import Figure  # noqa: PLC0415 - slow to load, and only the report needs it

    figure = Figure(figsize=(9, 5.4), dpi=130, layout="constrained")
    axes = figure.subplots()
    last_step = max(e["t"] for e in evaluations) or 1
    _draw_marks(axes, text.get("baselines", {}).get(REPORTED_PART, {}), last_step)
    _draw_curve(axes, [e for e in evaluations if e["part"] == REPORTED_PART])
    axes.set_title("Validation loss of the global model", loc="left", fontsize=13, fontweight="bold", pad=14)
    axes.set_xlabel("global step")
    axes.set_ylabel(f"nats per {loss_unit(evaluations)} (lower is better)")
    axes.set_xlim(-0.02 * last_step, last_step * 1.02)
    axes.set_ylim(bottom=0)
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(axis="y", color="#e6e6e6", linewidth=0.8)
    axes.set_axisbelow(True)
    if text:
        source, million = _printable_in_font(text["source"]), text["tokens"] / 1e6
        origin = f"{source}, {million:.1f} million bytes, sha256 {_printable_in_font(text['sha256'])[:12]}"
        figure.text(0.995, 0.005, origin, ha="right", va="bottom", fontsize=7, color=MARK, parse_math=False)
    with replacing(path) as aside:
        figure.savefig(aside, format="png")


def _draw_marks(axes: Axes, baselines: dict[str, float], last_step: int) -> None:
    """A dashed line for each baseline, with its name and value above its right end."""
    for name, nats in baselines.items():
        axes.axhline(nats, color=MARK, linewidth=1, linestyle=(0, (4, 3)))
        axes.annotate(
            f"{_printable_in_font(name)[:20]} {nats:.2f}",
            (last_step, nats),
            xytext=(0, 3),
            textcoords="offset points",
            ha="right",
            va="bottom",
            fontsize=9,
            color="#5a5a5a",
            zorder=5,
            parse_math=False,
            bbox={"facecolor": "white", "edgecolor": "none", "alpha": 0.8, "pad": 0.5},
        )


def _printable_in_font(text: str) -> str:
    """`text` in characters that the font has, shortened to fit the figure."""
    return printable(text).encode("ascii", "replace").decode()[:LETTERS]


def _draw_curve(axes: Axes, evaluations: Rows) -> None:
    """The loss as a line with a dot per evaluation, larger for full ones, and the last value as text."""
    if not evaluations:
        return
    steps, losses = np.array([(e["t"], e["val_loss"]) for e in evaluations], float).T
    back = np.flatnonzero(np.diff(steps) < 0) + 1  # resumed from a checkpoint: the line is interrupted there
    axes.plot(np.insert(steps, back, np.nan), np.insert(losses, back, np.nan), color=LINE, linewidth=2, zorder=3)
    axes.scatter(steps, losses, s=[48 if e["size"] == "full" else 14 for e in evaluations], color=LINE, zorder=4)
    last = evaluations[-1]
    axes.annotate(
        f"{last['val_loss']:.2f}",
        (last["t"], last["val_loss"]),
        xytext=(0, -9),
        textcoords="offset points",
        ha="right",
        va="top",
        fontsize=12,
        fontweight="bold",
        color=LINE,
    )
