"""Plots of a suite's results: speedups, loss over time, or differences in loss."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Sequence
from pathlib import Path
from statistics import mean

from matplotlib.figure import Figure

from .analysis import Difference, Speedup, differences, speedups
from .suite_types import Suite
from .tuning import Row, reported

COLORS = {"data-parallel": "#d55e00", "DiLoCo": "#009e73", "one learner": "#777777", "Decoupled": "#0072b2"}
"""By a word in the method's name. They remain distinct for color-blind readers."""


def figure_of(suite: Suite, rows: Sequence[Row]) -> Figure | None:
    """Return the plot that fits the suite, or None if it has no results to plot yet."""
    if curves := [row for row in reported(suite, rows) if "curve" in row]:
        figure = _curves(suite, curves)
    elif len({each.learners for each in speedups(suite, rows)}) > 1:
        figure = _speedups(speedups(suite, rows))
    elif found := [each for each in differences(suite, rows) if not each.diverged]:
        figure = _differences(found)
    else:
        return None
    for axes in figure.axes:
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(alpha=0.25)
    figure.suptitle(textwrap.fill(suite.asks, 100), fontsize=11)
    if diverged := dict.fromkeys(row["name"] for row in reported(suite, rows) if row.get("diverged")):
        figure.supxlabel(textwrap.fill(f"Diverged with at least one seed: {'; '.join(diverged)}", 120), fontsize=9)
    return figure


def save(figure: Figure, path: Path) -> None:
    figure.savefig(path, dpi=120, format="png")


def _color(method: str) -> str | None:
    return next((color for word, color in COLORS.items() if word in method), None)


def _speedups(found: Sequence[Speedup]) -> Figure:
    """Draw one line for each method. Its cells are named "METHOD, M=LEARNERS"."""
    figure = Figure(figsize=(7.5, 4.2), layout="constrained")
    axes, counts = figure.subplots(), [1, *sorted({each.learners for each in found})]
    axes.plot(counts, counts, ":", color="#999999", label="ideal")
    colors: list[str | None] = []
    for method in dict.fromkeys(each.cell.rpartition(", M=")[0] for each in found):
        own = [each for each in found if each.cell.rpartition(", M=")[0] == method and math.isfinite(each.mean)]
        if len(own) == 1 and len(counts) > 2:  # a variant with one cluster size has no curve, and is left to the table
            continue
        x, y = [1, *(each.learners for each in own)], [1.0, *(each.mean for each in own)]
        color = _color(method)
        axes.plot(x, y, ("o-", "s--", "^-.")[colors.count(color) % 3], color=color, label=method, markersize=4)
        colors.append(color)
        if all(math.isfinite(each.high) for each in own):
            axes.fill_between(x, [1, *(e.low for e in own)], [1, *(e.high for e in own)], color=color, alpha=0.12, lw=0)
    axes.set(xticks=counts, xlabel="learners", ylabel="speedup over one learner (95% interval)")
    axes.legend(frameon=False)
    return figure


def _curves(suite: Suite, rows: Sequence[Row]) -> Figure:
    """Draw one panel for each setting. Its cells are named "SETTING: METHOD"."""
    names = [cell.name for cell in suite.cells if any(row["name"] == cell.name for row in rows)]
    settings = list(dict.fromkeys(name.partition(": ")[0] for name in names))
    figure = Figure(figsize=(1 + 3.3 * len(settings), 4), layout="constrained")
    panels = dict(zip(settings, figure.subplots(1, len(settings), sharey=True, squeeze=False)[0], strict=True))
    for name in names:
        setting, method = name.partition(": ")[0], name.rpartition(": ")[2]
        by_time = list(zip(*(row["curve"] for row in rows if row["name"] == name), strict=False))
        minutes = [mean(seconds for seconds, _ in points) / 60 for points in by_time]
        losses = [[loss for _, loss in points] for points in by_time]
        axes, color = panels[setting], _color(method)
        style = "-" if method in COLORS else "--"
        axes.plot(minutes, [*map(mean, losses)], style, color=color, label=method, lw=1.4 + (method == "Decoupled"))
        axes.fill_between(minutes, [*map(min, losses)], [*map(max, losses)], color=color, alpha=0.15, lw=0)
        axes.set(title=setting, xlabel="virtual minutes")
    # Cut off the steep start, but show where every run ends.
    final = [row["val_b"] for row in rows]
    limits = 0.98 * min(final), max(1.4 * min(final), 1.05 * max(final))
    figure.axes[0].set(ylabel="held-out loss (mean and range of seeds)", ylim=limits)
    lines = {line.get_label(): line for axes in figure.axes for line in axes.get_lines()}
    figure.axes[-1].legend(lines.values(), [*map(str, lines)], frameon=False, loc="upper right")
    return figure


def _differences(found: Sequence[Difference]) -> Figure:
    figure = Figure(figsize=(9, 1.4 + 0.3 * len(found)), layout="constrained")
    axes = figure.subplots()
    for height, each in enumerate(reversed(found)):
        half = 100 * (each.high - each.mean) if each.seeds > 1 else 0.0
        axes.errorbar(100 * each.mean, height, xerr=half, fmt="o", color=COLORS["Decoupled"], capsize=3)
    axes.axvline(0, color="#777777", linewidth=0.8)
    axes.set_yticks(range(len(found)), [f"{each.cell} vs. {each.against}" for each in reversed(found)], fontsize=8)
    axes.set(xlabel="difference in held-out loss, % (95% interval)", ylim=(-0.6, len(found) - 0.4))
    return figure
