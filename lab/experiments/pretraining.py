"""What 2, 4 and 8 learners are worth on a tuned pretraining job: its trials, table and plot."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import product
from statistics import fmean
from typing import NamedTuple

from matplotlib.figure import Figure

from .analysis import time_to_loss
from .plots import COLORS
from .same_job import Result, Trial

OPTIMIZERS = {"pretraining-muon": "Muon", "pretraining-adamw": "AdamW"}
CONTROL_BATCH_SIZES = {2: (16, 32, 64), 4: (8, 16, 32, 64), 8: (4, 8, 16, 32, 64)}
"""The batch sizes that one machine tries with the rows of one of this many learners."""
LABELS = {"alone": "the script alone", "control": "control", "default": "defaults", "shortest": "--sync-every shortest"}


class Row(NamedTuple):
    """The mean result of one method over its seeds."""

    method: str
    learners: int
    seeds: int
    loss: float
    excess: float
    """The loss relative to the script's alone with the same seeds, minus 1."""
    rows: float
    bytes_sent: float


def trials(seeds: Sequence[int]) -> Iterator[Trial]:
    """Yield the comparison's trials. The controls and --sync-every shortest use only the first seed."""
    for job, seed in product(OPTIMIZERS, seeds):
        yield Trial(job, "alone", 1, seed)
        yield from (Trial(job, "default", learners, seed) for learners in CONTROL_BATCH_SIZES)
    for job in OPTIMIZERS:
        yield Trial(job, "shortest", 8, seeds[0])
        for learners, sizes in CONTROL_BATCH_SIZES.items():
            yield from (Trial(job, "control", learners, seeds[0], size) for size in sizes)


def summarize(results: Mapping[Trial, Result], job: str) -> list[Row]:
    """Return a row for each method and number of learners. A control counts with its best batch size."""
    best: defaultdict[tuple[int, str], dict[int, Result]] = defaultdict(dict)
    for trial, result in sorted(results.items(), key=lambda item: item[1].loss):
        if trial.job == job:
            best[trial.learners, trial.method].setdefault(trial.seed, result)
    rows = []
    for (learners, method), by_seed in sorted(best.items()):
        loss = fmean(result.loss for result in by_seed.values())
        lone_loss = fmean(best[1, "alone"][seed].loss for seed in by_seed)
        trained = fmean(result.rows or 0 for result in by_seed.values())
        bytes_sent = fmean(result.bytes_sent or 0 for result in by_seed.values())
        rows.append(Row(method, learners, len(by_seed), loss, loss / lone_loss - 1, trained, bytes_sent))
    return rows


def speedup(row: Row, rows: Sequence[Row]) -> float:
    """Return the rows that one machine needs to reach the loss of `row`, divided by those of its busiest learner.

    A run that beats the script alone is credited only with the script's rows, since longer runs were not measured.
    """
    curve = sorted((each.rows, each.excess) for each in rows if each.method in ("alone", "control"))
    return time_to_loss(curve, max(0.0, row.excess)) / row.rows


def table(results: Mapping[Trial, Result]) -> str:
    """Return the comparison as a Markdown table."""
    lines = [
        "| Optimizer | Method | Machines | Seeds | Loss | Relative to alone | Rows | Traffic | Speedup |",
        "|---|---|---|---|---|---|---|---|---|",
    ]
    for job, optimizer in OPTIMIZERS.items():
        rows = summarize(results, job)
        for row in rows:
            is_run = row.method not in ("alone", "control")
            cells = (
                optimizer,
                LABELS[row.method],
                str(row.learners if is_run else 1),
                str(row.seeds),
                f"{row.loss:.3f}",
                "" if row.method == "alone" else f"{row.excess:+.1%}",
                f"{row.rows:.1%}",
                f"{row.bytes_sent / 1e6:.0f} MB" if is_run else "",
                f"{speedup(row, rows):.1f}x" if is_run else "",
            )
            lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def figure(results: Mapping[Trial, Result]) -> Figure:
    """Plot the final loss against the rows of the busiest machine, with one panel for each optimizer."""
    styles = {
        "control": ("o-", COLORS["one learner"], "one machine, best batch size"),
        "default": ("o-", COLORS["Decoupled"], "8, 4 and 2 learners, defaults"),
        "shortest": ("s", COLORS["DiLoCo"], "8 learners, --sync-every shortest"),
    }
    plot = Figure(figsize=(9, 3.8), layout="constrained")
    for axes, (job, optimizer) in zip(plot.subplots(1, len(OPTIMIZERS), sharey=True), OPTIMIZERS.items(), strict=True):
        alone, *rows = summarize(results, job)
        for method, (style, color, label) in styles.items():
            own = [row for row in rows if row.method == method]
            if method == "control":
                own.insert(0, alone)
            axes.plot([row.rows for row in own], [100 * row.excess for row in own], style, color=color, label=label)
        axes.set_xscale("log", base=2)
        axes.set_xticks([1 / 8, 1 / 4, 1 / 2, 1], ["1/8", "1/4", "1/2", "all"])
        axes.set(title=optimizer, xlabel="share of the script's rows on each machine")
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(alpha=0.25)
    plot.axes[0].set_ylabel("held-out loss above the script alone, %")
    plot.axes[0].legend(frameon=False)
    return plot
