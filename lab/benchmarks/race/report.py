"""The race's table, notes and figure."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from ...experiments.plots import COLORS
from .trials import LOSS_TIE, METHODS, SITUATIONS, SLOW_LINK, TIME_TIE, Result, is_tie

COLUMNS = (
    "Situation",
    "Method",
    "Seeds",
    "Training, s",
    "Command, s",
    "Held-out loss",
    "Rows",
    "Distinct rows",
    "Rejoined",
    "Against Decoupled DiLoCo",
)
LINE_COLORS = {
    "alone": COLORS["one learner"],
    "ddp": COLORS["data-parallel"],
    "torchft": COLORS["DiLoCo"],
    "decoupled": COLORS["Decoupled"],
}
PARAMETERS = 116_736
GPU_PARAMETERS = 1e9
GPU_MEGABIT = 1000


def table(results: Sequence[Result]) -> str:
    """Return a Markdown table of the medians and ranges. Each situation repeats the control, with its own verdict."""
    rows: list[Sequence[str]] = [COLUMNS, ["---"] * len(COLUMNS)]
    for situation in _situations(results):
        ours = _runs(results, situation, "decoupled")
        for method, label in METHODS.items():
            if runs := _runs(results, situation, method):
                is_compared = bool(ours) and method != "decoupled"
                rows.append([situation, label, *_measurements(runs), verdict(runs, ours) if is_compared else ""])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def verdict(runs: Sequence[Result], ours: Sequence[Result]) -> str:
    """Describe the median time and loss of `runs`, relative to those of `ours`."""
    seconds = median(run.training_seconds for run in runs)
    our_seconds = median(run.training_seconds for run in ours)
    time = "sooner" if seconds < our_seconds else "later"
    is_time_tied = is_tie(seconds, our_seconds, TIME_TIE)
    if _is_cut(runs) or _is_cut(ours):
        # A cut run has no final loss, and its time is only a lower bound.
        leader = runs if seconds < our_seconds else ours
        return "undecided" if is_time_tied or _is_cut(leader) else time
    loss = median(run.loss for run in runs if not run.is_cut)
    our_loss = median(run.loss for run in ours if not run.is_cut)
    quality = "better" if loss < our_loss else "worse"
    if is_time_tied:
        time = "tie"
    if is_tie(loss, our_loss, LOSS_TIE):
        quality = "tie"
    return f"time: {time} ({seconds / our_seconds:.2f}x); loss: {quality} ({loss / our_loss - 1:+.1%})"


def notes(results: Sequence[Result]) -> str:
    """Return what a reader needs to interpret the table."""
    controls = [result for result in results if result.trial.method == "alone"]
    step_seconds = median(run.training_seconds / run.trial.steps for run in controls) / 2  # each has half the batch
    scale = (GPU_PARAMETERS / GPU_MEGABIT) / (PARAMETERS / SLOW_LINK.megabit)
    settings = {result.trial.method: result.trial.outer for result in results if result.trial.outer}
    ties = f"Medians, with ranges. A lead of under {TIME_TIE:.0%} in time or {LOSS_TIE:.1%} in loss is a tie."
    arithmetic = (
        f"By arithmetic, not measurement: the slow link has the same ratio of bytes to compute as GPUs that train "
        f"{GPU_PARAMETERS / 1e9:g} billion parameters at {step_seconds * scale:.1f} s per step over "
        f"{GPU_MEGABIT / 1000:g} Gbit/s. The round trip does not scale: it lasts "
        f"{SLOW_LINK.round_trip_ms / 1000 / step_seconds:.1f} steps here, and would cost DDP and torchft less there."
    )
    return "\n".join([ties, *(f"{METHODS[method]}: {outer}." for method, outer in settings.items()), arithmetic])


def figure(results: Sequence[Result]) -> Figure:
    """Plot the held-out loss against the training time, with a panel for each situation."""
    situations = _situations(results)
    columns = min(2, len(situations))
    rows = math.ceil(len(situations) / columns)
    plot = Figure(figsize=(10, 0.6 + 3.2 * rows), layout="constrained")
    drawn = [result for result in results if result.trial.method in LINE_COLORS]
    losses = [result.loss for result in drawn]
    # Cut off the steep start, but show where every run ends.
    loss_limits = (0.97 * min(losses), max(1.4 * min(losses), 1.05 * max(losses)))
    for number, situation in enumerate(situations, 1):
        axes = plot.add_subplot(rows, columns, number)
        for method in LINE_COLORS:
            if runs := _runs(drawn, situation, method):
                _draw(axes, method, runs)
        axes.set(title=SITUATIONS[situation].title, xlabel="seconds of training", ylabel="held-out loss")
        axes.set(xlim=(0, None), ylim=loss_limits)
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(alpha=0.25)
        axes.legend(frameon=False, fontsize=9)
    plot.supxlabel("Bold: the seed with the median time. Faint: the other seeds. Dotted: the kill.", fontsize=9)
    return plot


def _draw(axes: Axes, method: str, runs: Sequence[Result]) -> None:
    color = LINE_COLORS[method]
    others = sorted(runs, key=lambda run: (run.is_cut, run.training_seconds))
    middle = others.pop(len(others) // 2)
    for run in others:
        axes.plot(*zip(*run.curve, strict=True), color=color, alpha=0.25, linewidth=1)
    label = f"{METHODS[method]}: {'cut at ' if middle.is_cut else ''}{middle.training_seconds:.0f} s"
    marker = "x" if middle.is_cut else "o"
    axes.plot(*zip(*middle.curve, strict=True), color=color, linewidth=2, label=label, marker=marker, markevery=[-1])
    if middle.kill_seconds is not None:
        axes.axvline(middle.kill_seconds, color=color, linestyle=":", linewidth=1)


def _measurements(runs: Sequence[Result]) -> list[str]:
    losses = [run.loss for run in runs if not run.is_cut]
    cut = sum(run.is_cut for run in runs)
    killed = sum(run.kill_seconds is not None for run in runs)
    rejoined = sum(run.rejoin_seconds is not None for run in runs)
    prefix = "cut at " if _is_cut(runs) else ""
    return [
        f"{len(runs)} ({cut} cut)" if cut else str(len(runs)),
        prefix + _spread([run.training_seconds for run in runs], ".1f"),
        prefix + _spread([run.command_seconds for run in runs], ".1f"),
        _spread(losses, ".3f") if losses else "",
        _spread([sum(run.rows.values()) for run in runs], ",.0f"),
        _spread([run.distinct_rows for run in runs], ",.0f"),
        f"{rejoined} of {killed}" if killed else "",
    ]


def _spread(values: Sequence[float], style: str) -> str:
    middle = format(median(values), style)
    return middle if min(values) == max(values) else f"{middle} ({min(values):{style}} to {max(values):{style}})"


def _is_cut(runs: Sequence[Result]) -> bool:
    """Return whether the median time is only a lower bound."""
    return sum(run.is_cut for run in runs) >= len(runs) / 2


def _situations(results: Sequence[Result]) -> list[str]:
    raced = {result.trial.situation for result in results if result.trial.method != "alone"}
    return [name for name in SITUATIONS if name in raced] or ["fast-link"]


def _runs(results: Sequence[Result], situation: str, method: str) -> list[Result]:
    """Return the seeds of one method in one situation. The control belongs to all situations."""
    own = [result for result in results if result.trial.method == method]
    return [result for result in own if method == "alone" or result.trial.situation == situation]
