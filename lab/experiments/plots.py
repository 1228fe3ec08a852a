"""The plot of a suite's differences in loss, and the colors that all plots share."""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from pathlib import Path

from matplotlib.figure import Figure

from .analysis import Difference, differences
from .suite_types import Suite
from .tuning import Row, reported

COLORS = {"data-parallel": "#d55e00", "DiLoCo": "#009e73", "one learner": "#777777", "Decoupled": "#0072b2"}
"""The methods' colors, which remain distinct for color-blind readers."""


def figure_of(suite: Suite, rows: Sequence[Row]) -> Figure | None:
    """Return the suite's plot, or None if it has no results to plot yet."""
    found = [difference for difference in differences(suite, rows) if not difference.diverged]
    if not found:
        return None
    figure = _differences(found)
    figure.suptitle(textwrap.fill(suite.asks, 100), fontsize=11)
    if diverged := dict.fromkeys(row["name"] for row in reported(suite, rows) if row.get("diverged")):
        figure.supxlabel(textwrap.fill(f"Diverged with at least one seed: {'; '.join(diverged)}", 120), fontsize=9)
    return figure


def save(figure: Figure, path: Path) -> None:
    figure.savefig(path, dpi=120, format="png")


def _differences(found: Sequence[Difference]) -> Figure:
    figure = Figure(figsize=(9, 1.4 + 0.3 * len(found)), layout="constrained")
    axes = figure.subplots()
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(alpha=0.25)
    for height, each in enumerate(reversed(found)):
        half = 100 * (each.high - each.mean) if each.seeds > 1 else 0.0
        axes.errorbar(100 * each.mean, height, xerr=half, fmt="o", color=COLORS["Decoupled"], capsize=3)
    axes.axvline(0, color="#777777", linewidth=0.8)
    axes.set_yticks(range(len(found)), [f"{each.cell} vs. {each.against}" for each in reversed(found)], fontsize=8)
    axes.set(xlabel="difference in held-out loss, % (95% interval)", ylim=(-0.6, len(found) - 0.4))
    return figure
