"""Search for each cell's inner learning rate, as a pure function of the results so far.

Every method gets the same search: starting from the rate in its task, double or halve the rate until both neighbors of
the best rate are worse. The search uses its own seed and held-out part A; results are reported for other seeds and
part B.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any

from .methods import Cell
from .suite_types import Suite

Row = dict[str, Any]
TUNING_SEED = 0
MAX_FACTOR = 32
"""The search stays within this factor of its start."""


def tried(cell: Cell, rows: Sequence[Row]) -> dict[float, float]:
    """Return the loss on part A for each rate that was tried. It is infinite if the training diverged."""
    own = (row for row in rows if row["name"] == cell.name and row["seed"] == TUNING_SEED)
    return {row["inner_lr"]: math.inf if row.get("diverged") else row["val_a"] for row in own}


def search(cell: Cell, rows: Sequence[Row]) -> tuple[float, list[float]]:
    """Return the best rate so far, and the rates to try next. The search is complete when there are none."""
    losses, start = tried(cell, rows), cell.task.inner_lr
    best = min(sorted(losses), key=losses.__getitem__, default=start)
    neighbors = (rate for rate in (best, best / 2, best * 2) if start / MAX_FACTOR <= rate <= start * MAX_FACTOR)
    return best, [rate for rate in neighbors if rate not in losses]


def tuned_cells(suite: Suite, rows: Sequence[Row]) -> list[Cell]:
    """Return the cells whose rate is settled, each at that rate."""
    if not suite.tunes:
        return list(suite.cells)
    found = {cell.name: search(cell, rows) for cell in suite.cells if not cell.rate_from}
    searches = ((cell, *found[cell.rate_from or cell.name]) for cell in suite.cells)
    return [cell.with_rate(best) for cell, best, untried in searches if not untried]


def reported(suite: Suite, rows: Sequence[Row]) -> list[Row]:
    """Return the results of the reported seeds at the tuned rates."""
    rates = {cell.name: cell.task.inner_lr for cell in tuned_cells(suite, rows)}
    return [row for row in rows if row["seed"] >= suite.first_seed and rates.get(row["name"]) == row["inner_lr"]]


def next_trainings(suite: Suite, rows: Sequence[Row], seeds: int) -> Iterator[tuple[Cell, int]]:
    """Yield the cells and seeds that can be trained now: the searches first, then the reported seeds in order."""
    for cell in suite.cells:
        if suite.tunes and not cell.rate_from:
            yield from ((cell.with_rate(rate), TUNING_SEED) for rate in search(cell, rows)[1])
    done, cells = {(row["name"], row["seed"]) for row in reported(suite, rows)}, tuned_cells(suite, rows)
    for seed in range(suite.first_seed, suite.first_seed + seeds):
        yield from ((cell, seed) for cell in cells if (cell.name, seed) not in done)
