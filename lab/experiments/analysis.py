"""Statistics and Markdown tables of a suite: differences in loss, paired by seed, with 95% intervals."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import mean, stdev
from typing import Any

from .methods import Cell
from .suite_types import Contrast, Suite
from .tuning import Row, reported, search, tried

STUDENT_95 = (
    math.nan,
    12.706,
    4.303,
    3.182,
    2.776,
    2.571,
    2.447,
    2.365,
    2.306,
    2.262,
    2.228,
    2.201,
    2.179,
    2.160,
    2.145,
    2.131,
    2.120,
    2.110,
    2.101,
    2.093,
    2.086,
)
"""Two-sided 95 % quantiles of Student's t by degrees of freedom; beyond the last one it is a little too wide."""
UNEQUAL_TOKENS = 0.02
"""Cells whose tokens differ by more, with any seed, are not compared, unless the contrast is about that."""
MAX_EXTENSION = 20
"""A segment of the lone learner's curve is extended to at most this many times its length."""


@dataclass(frozen=True)
class Difference:
    """One contrast, over all seeds that both cells have."""

    cell: str
    against: str
    within: float | None
    mean: float
    """Of (loss / reference loss - 1) over seeds."""
    low: float
    high: float
    """95 % interval of the mean; infinite with a single seed."""
    seeds: int
    tokens: float = 0.0
    """Relative difference of the tokens (trained or merged), for the seed where it is largest."""
    unequal: bool = False
    """Whether unequal tokens are intended."""
    kept: float | None = None
    """Share of the reference's gain over a lone learner that the cell keeps, from mean losses; None if no such gain is
    shown.
    """
    kept_least: float | None = None
    kept_most: float | None = None
    """Its minimum and maximum over seeds."""
    diverged: bool = False
    """Whether one of the cells diverged with any seed. The numbers are then NaN."""

    def to_json(self) -> dict[str, Any]:
        return _plain(vars(self)) | {"verdict": self.verdict}

    @property
    def verdict(self) -> str:
        """Conclusion that the interval allows."""
        if self.diverged:
            return "diverged"
        if abs(self.tokens) > UNEQUAL_TOKENS and not self.unequal:
            return f"nothing: {self.tokens:+.1%} tokens"
        if self.seeds == 1:
            return "nothing: one seed"
        if self.within is None:
            return "better" if self.high < 0 else "worse" if self.low > 0 else "no difference shown"
        if self.high <= self.within:
            return f"within {self.within:+.1%}: shown"
        return f"within {self.within:+.1%}: not shown" if self.low <= self.within else f"more than {self.within:+.1%}"


def _plain(values: dict[str, Any]) -> dict[str, Any]:
    """Replace the numbers that JSON cannot hold with None."""
    return {name: None if isinstance(v, float) and not math.isfinite(v) else v for name, v in values.items()}


def time_to_loss(curve: Sequence[tuple[float, float]], loss: float) -> float:
    """Return the length of the run that ends at `loss`, interpolated linearly in the logarithm of the time.

    Args:
        curve: (seconds, final loss) of at least two complete runs, from the shortest to the longest. Each run has its
            own learning rate schedule, since a point in the middle of a longer run would understate the baseline.
        loss: The target. Outside the curve, the nearest segment is extended.

    Returns:
        Seconds, or NaN if the loss does not fall along that segment, or too little to extend it that far.
    """
    segments = list(pairwise(curve))
    (short, high), (long, low) = next((each for each in segments if loss >= each[1][1]), segments[-1])
    position = (high - loss) / (high - low) if high > low else math.nan
    return short * math.pow(long / short, position) if abs(position) <= MAX_EXTENSION else math.nan


def differences(suite: Suite, rows: Sequence[Row]) -> list[Difference]:
    """Return every contrast of the suite that has results, on held-out part B."""
    rows = reported(suite, rows)
    return [found for contrast in suite.contrasts if (found := _difference(contrast, rows)) is not None]


def _difference(contrast: Contrast, rows: Sequence[Row]) -> Difference | None:
    names = [name for name in (contrast.cell, contrast.against, contrast.alone) if name]
    losses = [_by_seed(rows, name, "val_b") for name in names]
    seeds = sorted(set.intersection(*(set(found) for found in losses)))
    if not seeds:
        return None
    ours, theirs, *alone = ([found[seed] for seed in seeds] for found in losses)
    if any(map(math.isnan, (*ours, *theirs))):
        nan = math.nan
        return Difference(contrast.cell, contrast.against, contrast.within, nan, nan, nan, len(seeds), diverged=True)
    counted = "tokens_merged" if contrast.equal == "merged" else "tokens"
    tokens, others = (_by_seed(rows, name, counted) for name in names[:2])
    relative = [a / b - 1 for a, b in zip(ours, theirs, strict=True)]
    low, high = interval(relative)
    return Difference(
        contrast.cell,
        contrast.against,
        contrast.within,
        mean(relative),
        low,
        high,
        len(seeds),
        max((tokens[s] / others[s] - 1 for s in seeds), key=abs),
        contrast.equal == "neither",
        *(_kept(ours, theirs, alone[0]) if alone else (None, None, None)),
    )


def _kept(
    ours: Sequence[float], theirs: Sequence[float], alone: Sequence[float]
) -> tuple[float | None, float | None, float | None]:
    """Share of a gain: of the means, and the minimum and maximum of single seeds."""
    gains = [a - t for a, t in zip(alone, theirs, strict=True)]
    if not interval(gains)[0] > 0:
        return None, None, None
    shares = [(a - o) / gain for a, o, gain in zip(alone, ours, gains, strict=True) if gain > 0]
    return (mean(alone) - mean(ours)) / mean(gains), min(shares), max(shares)


def interval(values: Sequence[float]) -> tuple[float, float]:
    """The 95 % interval of the mean of `values`, by Student's t."""
    count = len(values)
    if any(map(math.isnan, values)):
        return math.nan, math.nan
    if count < 2:
        return -math.inf, math.inf
    t = STUDENT_95[min(count - 1, len(STUDENT_95) - 1)]
    half = t * stdev(values) / math.sqrt(count)
    return mean(values) - half, mean(values) + half


def _by_seed(rows: Sequence[Row], name: str, column: str) -> dict[int, float]:
    return {row["seed"]: math.nan if row.get("diverged") else row[column] for row in rows if row["name"] == name}


def markdown(suite: Suite, rows: Sequence[Row]) -> str:
    """Return the suite's results as a Markdown section."""
    results = reported(suite, rows)
    hours, seeds = sum(row["core_seconds"] for row in rows) / 3600, len({row["seed"] for row in results})
    total = len(suite.cells) * suite.seeds
    done = sum(row["seed"] < suite.first_seed + suite.seeds for row in results)
    so_far = "" if done >= total else f" ({done} of {total} trainings)"
    lines = [f"## {suite.name}: {suite.asks}", "", f"{seeds} seed{'s' * (seeds != 1)}{so_far}; {hours:.2f} core-hours."]
    for table in (_cells(suite, rows), _contrasts(differences(suite, rows)), _searches(suite, rows)):
        if len(table) > 1:
            head, *body = (f"| {' | '.join(columns)} |" for columns in table)
            lines += ["", head, "|---" * len(table[0]) + "|", *body]
    return "\n".join(lines) + "\n"


def _cells(suite: Suite, rows: Sequence[Row]) -> list[list[str]]:
    results = reported(suite, rows)
    extra = [column.replace("_", " ") for column in suite.columns]
    table = [["cell", "learning rate", "tokens", "loss", *extra, "seeds"]]
    for cell in suite.cells:
        if own := [row for row in results if row["name"] == cell.name]:
            diverged = sum(bool(row.get("diverged")) for row in own)
            loss = f"diverged with {diverged} of {len(own)} seeds" if diverged else format_mean("val_b", own)
            columns = [*(format_mean(column, own) for column in suite.columns), str(len(own))]
            table.append([cell.name, f"{own[0]['inner_lr']:g}", format_mean("tokens", own), loss, *columns])
    return table


def format_mean(column: str, rows: Sequence[Row]) -> str:
    """Format the mean of a metric over the rows that have it. Its name determines the unit."""
    found = [row[column] for row in rows if column in row]
    if not found:
        return ""
    if column.startswith("val_") or column.endswith("_loss"):
        return f"{mean(found):.3f}"
    return f"{mean(found):,.0f}" if column.startswith(("tokens", "bytes", "virtual")) else f"{mean(found):.1%}"


def _contrasts(found: Sequence[Difference]) -> list[list[str]]:
    keeps = any(d.kept is not None for d in found)
    table = [["cell", "against", "difference", "95% interval", "seeds", "tokens", "verdict", *["gain kept"] * keeps]]
    for d in found:
        span = f"{d.low:+.2%} to {d.high:+.2%}" if math.isfinite(d.high) else ""
        kept = "" if d.kept is None else f"{d.kept:.0%} ({d.kept_least:.0%} to {d.kept_most:.0%})"
        change, tokens = ("", "") if d.diverged else (f"{d.mean:+.2%}", f"{d.tokens:+.1%}")
        table.append([d.cell, d.against, change, span, str(d.seeds), tokens, d.verdict, *[kept] * keeps])
    return table


def _searches(suite: Suite, rows: Sequence[Row]) -> list[list[str]]:
    def listed(cell: Cell) -> str:
        losses, (best, _) = sorted(tried(cell, rows).items()), search(cell, rows)
        shown = {rate: f"{rate:g}: {f'{loss:.3f}' if loss < math.inf else 'diverged'}" for rate, loss in losses}
        return ", ".join(f"**{text}**" if rate == best else text for rate, text in shown.items())

    searched = (cell for cell in suite.cells if suite.tunes and tried(cell, rows))
    return [["cell", "learning rates tried, and their loss on part A"], *([c.name, listed(c)] for c in searched)]
