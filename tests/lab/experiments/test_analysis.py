"""Which claims the numbers support."""

from __future__ import annotations

import math
from dataclasses import replace
from statistics import mean

import pytest
from comparison_cells import OURS, PAIR, THEIRS, row
from diloco_lab.experiments.analysis import differences, interval, markdown, time_to_loss
from diloco_lab.experiments.suite_types import Contrast
from facts import assert_mentions


def test_the_interval_is_student_s() -> None:
    low, high = interval([1.0, 2.0, 3.0, 4.0])
    assert math.isclose((low + high) / 2, 2.5)
    assert math.isclose(high - 2.5, 3.182 * math.sqrt(5 / 3) / 2, rel_tol=1e-3)
    assert interval([1.0]) == (-math.inf, math.inf)
    low, high = interval([float(n % 2) for n in range(26)])
    assert math.isclose(high - low, 2 * 2.086 * math.sqrt(0.26 / 26)), "beyond 20 degrees of freedom a little too wide"


@pytest.mark.parametrize(
    ("losses", "within", "verdict"),
    [
        ([2.0, 2.0, 2.0], 0.01, "within +1.0%: shown"),
        ([2.01, 2.0, 2.05], 0.01, "within +1.0%: not shown"),
        ([2.20, 2.21, 2.22], 0.01, "more than +1.0%"),
        ([2.20, 2.21, 2.22], None, "worse"),
        ([1.90, 1.91, 1.92], None, "better"),
        ([1.90, 2.01, 2.12], None, "no difference shown"),
        ([2.0], 0.01, "nothing: one seed"),
        ([9.0], None, "nothing: one seed"),
    ],
)
def test_an_equality_is_claimed_only_where_the_interval_s_end_is_within_the_bound(
    losses: list[float], within: float | None, verdict: str
) -> None:
    judged = replace(PAIR, contrasts=(Contrast(cell="ours", against="theirs", within=within),))
    rows = [row(OURS, seed, loss) for seed, loss in enumerate(losses)]
    rows += [row(THEIRS, seed, 2.0) for seed in range(5)]
    (found,) = differences(judged, rows)
    assert found.verdict == verdict
    assert found.seeds == len(losses)
    assert math.isclose(found.mean, mean(losses) / 2 - 1, abs_tol=1e-12)


@pytest.mark.parametrize(
    ("loss", "seconds"), [(3.0, 100), (2.5, 200), (2.0, 400), (1.75, 800), (3.5, 50), (1.25, 3200)]
)
def test_time_to_a_loss_is_interpolated_in_its_logarithm(loss: float, seconds: float) -> None:
    assert time_to_loss([(100, 3.0), (400, 2.0), (1600, 1.5)], loss) == pytest.approx(seconds)


def test_a_lone_learner_that_stops_improving_defines_no_speedup() -> None:
    assert math.isnan(time_to_loss([(100, 3.0), (400, 2.0), (1600, 2.0)], 1.9))


def test_a_diverged_seed_is_reported_and_not_averaged_away() -> None:
    rows = [row(cell, seed, 2.0) for cell in (OURS, THEIRS) for seed in range(3)]
    rows[1] = {name: value for name, value in rows[1].items() if not name.startswith(("val", "tok"))}
    rows[1]["diverged"] = True
    (found,) = differences(PAIR, rows)
    assert (found.verdict, found.to_json()["mean"]) == ("diverged", None)
    assert_mentions(markdown(PAIR, rows), "diverged", "1 of 3")


def test_seeds_are_paired() -> None:
    rows = [row(OURS, 1, 2.0), row(OURS, 2, 3.0), row(THEIRS, 2, 3.0), row(THEIRS, 3, 9.0)]
    (found,) = differences(PAIR, rows)
    assert (found.mean, found.seeds) == (0.0, 1)


@pytest.mark.parametrize("loss", [1.0, 5.0])
def test_a_nearly_flat_curve_is_not_extended_to_a_distant_loss(loss: float) -> None:
    assert math.isnan(time_to_loss([(100, 2.0001), (200, 2.0)], loss))
