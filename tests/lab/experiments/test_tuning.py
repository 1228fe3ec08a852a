"""The search for each cell's learning rate."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace

from comparison_cells import OURS, PAIR, THEIRS, row
from diloco_lab.experiments.analysis import markdown
from diloco_lab.experiments.tuning import MAX_FACTOR, Row, next_trainings, reported
from facts import assert_mentions

START = OURS.task.inner_lr
SUITE = replace(PAIR, cells=(OURS, replace(THEIRS, rate_from="ours")), tunes=True, first_seed=1)


def complete(loss_at: Callable[[float], float]) -> list[Row]:
    """Run the suite with two seeds. Part B prefers the lowest rate, so a search that used it would be noticed."""
    rows: list[Row] = []
    while (training := next(next_trainings(SUITE, rows, 2), None)) is not None:
        cell, seed = training
        loss = loss_at(cell.task.inner_lr / START)
        rows.append(row(cell, seed, loss) | {"val_b": 1 + cell.task.inner_lr, "diverged": math.isinf(loss)})
    return rows


def test_the_search_ends_when_both_neighbors_are_worse_and_other_seeds_are_reported() -> None:
    rows = complete(lambda factor: 1 + abs(math.log2(factor / 4)))
    assert sorted(each["inner_lr"] / START for each in rows if each["seed"] == 0) == [0.5, 1, 2, 4, 8]
    assert [(each["name"], each["seed"], each["inner_lr"] / START) for each in reported(SUITE, rows)] == [
        ("ours", 1, 4),
        ("theirs", 1, 4),
        ("ours", 2, 4),
        ("theirs", 2, 4),
    ]
    assert "0.003: 2.000, **0.006: 1.000**, 0.012: 2.000" in markdown(SUITE, rows)


def test_the_search_walks_down_from_rates_that_diverge() -> None:
    rows = complete(lambda factor: math.inf if factor > 1 / 8 else 2 - factor)
    assert {each["inner_lr"] / START for each in reported(SUITE, rows)} == {1 / 8}
    assert "0.0015: diverged" in markdown(SUITE, rows)


def test_a_cell_that_always_diverges_is_still_reported() -> None:
    rows = complete(lambda _: math.inf)
    assert min(each["inner_lr"] for each in rows) == START / MAX_FACTOR
    assert_mentions(markdown(SUITE, rows), "diverged", "2 of 2")
