"""The estimate of the share of distinct rows, and when it causes a warning."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
from decoupled_diloco.common.net.messages import LoaderKind
from decoupled_diloco.learner.data.row_hashes import RowHasher
from decoupled_diloco.learner.state.row_tally import RowTally
from decoupled_diloco.syncer.data.distinct_rows import MAX_ENTRIES, DistinctRows, Estimate
from facts import assert_mentions
from records import reread


def counts_of(rows: Any) -> tuple[tuple[int, int], ...]:
    hasher = RowHasher()
    hasher.add(np.asarray(rows)[:, None])
    tally = RowTally()
    tally.add(hasher.take().tolist())
    return tally.counts


def estimate(parts: Sequence[Any], kind: LoaderKind = "own") -> Estimate:
    """Report half of each process's rows, restart the syncer, and report all of them."""
    before = DistinctRows()
    for number, part in enumerate(parts, 1):
        before.record(("a", number), kind, counts_of(part[: len(part) // 2]))
    after = DistinctRows()
    after.restore(reread(before.to_record()))
    assert after.estimate() == before.estimate()
    for number, part in enumerate(parts, 1):
        after.record(("a", number), kind, counts_of(part))
    assert sum(len(sample.counts) for sample in after.to_record().samples) <= MAX_ENTRIES
    found = after.estimate()
    assert found is not None
    return found


def test_divided_rows_are_all_distinct() -> None:
    assert DistinctRows().estimate() is None
    assert estimate([range(i, 20_000, 8) for i in range(8)]).share == 1


@pytest.mark.parametrize(("shift", "warns"), [(0, True), (5000, True), (9400, False)])
def test_overlapping_learners_are_measured(shift: int, *, warns: bool) -> None:
    found = estimate([range(10_000), range(shift, shift + 10_000)])
    assert found.share == pytest.approx((10_000 + shift) / 20_000, abs=0.06)
    assert bool(found.warning(1)) == warns


def test_many_equal_learners_fit_into_the_saved_state() -> None:
    found = estimate([range(1000)] * 50)
    assert found.share == 1 / 50
    assert found.warning(1)


def test_planned_passes_and_a_few_rows_cause_no_warning() -> None:
    assert not estimate([range(1000)] * 2).warning(1 / 2)
    assert not estimate([range(50)] * 2).warning(1)


def test_one_very_common_row_does_not_matter() -> None:
    found = estimate([[*range(100 * i, 100 * i + 100), *[-1] * 500] for i in range(2)], "shards")
    assert found.share > 0.95
    assert not found.warning(1)


def test_repeats_within_a_process_are_excused_except_in_shards() -> None:
    groups = [np.repeat(np.arange(i, 2000, 2), 8) for i in range(2)]
    assert not estimate(groups, "table").warning(1)
    assert_mentions(estimate(groups, "shards").warning(1), "12%", "100%", "endless=True")


@pytest.mark.parametrize("learners", [1, 2, 8, 32])
@pytest.mark.parametrize("draws", [1000, 3000, 10_000])
@pytest.mark.parametrize("skew", [1, 3])
def test_sampling_with_replacement_causes_no_warning(learners: int, draws: int, skew: int) -> None:
    rows = (10_000 * np.random.default_rng(0).random((learners, draws // learners)) ** skew).astype(int)
    assert not estimate(list(rows)).warning(1)
