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
    "Against Decoupled DiLoCo: training; command; loss",
)
LINE_COLORS = {
    "alone": COLORS["one learner"],
    "ddp": COLORS["data-parallel"],
    "torchft": COLORS["DiLoCo"],
    "torchft-balanced": "#cc79a7",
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


def brief_table(results: Sequence[Result]) -> str:
    """Return the table of the documentation: the medians, and the range of the training time."""
    columns = ("Situation", "Method", "Training, s", "Command, s", "Loss")
    rows: list[Sequence[str]] = [columns, ["---"] * len(columns)]
    for number, situation in enumerate(_situations(results)):
        for method, label in METHODS.items():
            runs = _runs(results, situation, method)
            if runs and (method != "alone" or number == 0):
                _, training, command, loss, *_ = _measurements(runs)
                medians = (cell.partition(" (")[0] for cell in (command, loss))
                rows.append(["any" if method == "alone" else situation, label, training, *medians])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def verdict(runs: Sequence[Result], ours: Sequence[Result]) -> str:
    """Describe the median training time, command time and loss of `runs` against `ours`. Their wins are bold."""
    training = _ratio(runs, ours, "training_seconds")
    if _is_cut(runs) or _is_cut(ours):
        # A cut run has no final loss, and its time is only a lower bound.
        leader = runs if training < 1 else ours
        is_undecided = is_tie(training, 1, TIME_TIE) or _is_cut(leader)
        return "undecided" if is_undecided else _judge(training, TIME_TIE, "sooner", "later")
    command = _ratio(runs, ours, "command_seconds")
    loss = _ratio([run for run in runs if not run.is_cut], [run for run in ours if not run.is_cut], "loss")
    return (
        f"{_judge(training, TIME_TIE, 'sooner', 'later')} ({training:.2f}x); "
        f"{_judge(command, TIME_TIE, 'sooner', 'later')} ({command:.2f}x); "
        f"{_judge(loss, LOSS_TIE, 'better', 'worse')} ({loss - 1:+.1%})"
    )


def _ratio(runs: Sequence[Result], ours: Sequence[Result], field: str) -> float:
    return float(median(getattr(run, field) for run in runs) / median(getattr(run, field) for run in ours))


def _judge(ratio: float, margin: float, lower: str, higher: str) -> str:
    if is_tie(ratio, 1, margin):
        return "tie"
    return f"**{lower}**" if ratio < 1 else higher


def notes(results: Sequence[Result]) -> str:
    """Return what a reader needs to interpret the table."""
    step_seconds = median(run.training_seconds / run.trial.steps for run in results if run.trial.method == "alone")
    scale = (GPU_PARAMETERS / GPU_MEGABIT) / (PARAMETERS / SLOW_LINK.megabit)
    ties = f"Medians, with ranges. A lead of under {TIME_TIE:.0%} in time or {LOSS_TIE:.1%} in loss is a tie."
    trials = [result.trial for result in results if result.trial.outer]
    settings = dict.fromkeys(f"* {trial.situation}, {METHODS[trial.method]}: {trial.outer}" for trial in trials)
    arithmetic = (
        f"By arithmetic, not measurement: the slow link has the same ratio of bytes to compute as "
        f"{GPU_PARAMETERS / 1e9:g} billion parameters over {GPU_MEGABIT / 1000:g} Gbit/s, if a step takes "
        f"{step_seconds * scale:.0f} s on the GPUs of one site. The round trip does not scale: it lasts "
        f"{SLOW_LINK.round_trip_ms / 1000 / step_seconds:.1f} steps here, and would cost DDP and torchft less there."
    )
    return "\n\n".join(filter(None, [ties, "\n".join(settings), arithmetic]))


def figure(results: Sequence[Result]) -> Figure:
    """Plot the held-out loss against the training time, with a panel for each situation."""
    situations = _situations(results)
    columns = min(2, len(situations))
    rows = math.ceil(len(situations) / columns)
    plot = Figure(figsize=(10, 0.6 + 3.2 * rows), layout="constrained")
    drawn = [result for result in results if result.trial.method in LINE_COLORS]
    losses = [result.loss for result in drawn]
    # Cut off the steep start, but show where every run ends.
    loss_limits = (0.97 * min(losses), max(1.5 * min(losses), 1.05 * max(losses)))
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
    plot.supxlabel("Legends give medians. Bold: the seed with the median time. Dotted: the kill.", fontsize=9)
    return plot


def _draw(axes: Axes, method: str, runs: Sequence[Result]) -> None:
    color = LINE_COLORS[method]
    others = sorted(runs, key=lambda run: (run.is_cut, run.training_seconds))
    middle = others.pop(len(others) // 2)
    for run in others:
        axes.plot(*zip(*run.curve, strict=True), color=color, alpha=0.25, linewidth=1)
    if middle.is_cut:
        label = f"{METHODS[method]}: cut at {middle.training_seconds:.0f} s"
    else:
        loss = median(run.loss for run in runs if not run.is_cut)
        label = f"{METHODS[method]}: {middle.training_seconds:.0f} s, loss {loss:.3f}"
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
