"""How a script describes its job, and which jobs the learners share."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
from decoupled_diloco import Job, SettingError
from decoupled_diloco.common.config import Divide
from decoupled_diloco.common.data.plan import RowLimit, SharedJob


@pytest.mark.parametrize("name", ["steps", "epochs", "dataset_size", "batch_size", "accumulation"])
@pytest.mark.parametrize("value", [0, -1, 2**60, math.inf, math.nan, "10"])
def test_an_invalid_amount_is_refused(name: str, value: Any) -> None:
    with pytest.raises(SettingError, match=f"job's {name}"):
        Job(**{name: value})


@pytest.mark.parametrize("value", [1.5, None])
def test_the_accumulation_is_a_whole_number(value: Any) -> None:
    with pytest.raises(SettingError, match="whole number"):
        Job(accumulation=value)


@pytest.mark.parametrize("start", [-0.1, 75, math.nan, "0.5", None, {}, {"step": 3}, {"fraction": 0.5, "delay": 2}])
def test_an_invalid_start_is_refused(start: Any) -> None:
    with pytest.raises(SettingError, match="from 0 to 1"):
        Job(start=start)


@pytest.mark.parametrize(
    ("start", "expected"), [(0.5, (0.5, 0)), ({"fraction": 1}, (1, 0)), ({"fraction": 0.5, "delay": 0.25}, (0.5, 0.25))]
)
def test_the_start_is_a_fraction_or_a_saved_progress(start: Any, expected: tuple[float, float]) -> None:
    job = Job(start=start)
    assert (job.start_fraction, job.start_delay) == expected


def test_counts_become_plain_integers() -> None:
    given: dict[str, Any] = {"steps": 9.5, "dataset_size": np.int64(40), "accumulation": np.int32(2)}
    job = Job(**given)
    assert [repr(getattr(job, name)) for name in given] == ["10", "40", "2"]


@pytest.mark.parametrize(
    ("job", "steps", "epochs_per_step"),
    [
        (Job(), 0, 0),
        (Job(epochs=2), 0, 0),
        (Job(steps=50), 50, 0),
        (Job(steps=50, epochs=2), 50, 1 / 25),
        (Job(steps=50, dataset_size=40, batch_size=4), 50, 1 / 10),
        (Job(epochs=3, dataset_size=41, batch_size=4), 33, 1 / 11),
        (Job(epochs=1.1, dataset_size=400, batch_size=4), 110, 1 / 100),
    ],
)
def test_the_length_follows_from_what_is_given(job: Job, steps: int, epochs_per_step: float) -> None:
    assert job.total_steps == steps
    assert job.epochs_per_step == pytest.approx(epochs_per_step)


@pytest.mark.parametrize(
    ("job", "divide", "row_fraction", "is_shared"),
    [
        (Job(), "batch", 0.25, False),
        (Job(steps=500), "batch", 1.0, False),
        (Job(steps=500), "batch", 0.25, True),
        (Job(steps=500), "steps", 0.25, False),
        (Job(steps=501), "batch", 1.0, True),
        (Job(steps=501), "steps", 1.0, True),
        (Job(steps=60, accumulation=2), "batch", 1.0, True),
        (Job(steps=60, accumulation=2), "steps", 1.0, False),
        (Job(steps=60, epochs=1), "steps", 1.0, True),
    ],
)
def test_a_job_is_shared_if_that_can_end_it_sooner(
    job: Job, divide: Divide, row_fraction: float, *, is_shared: bool
) -> None:
    assert (SharedJob.of(job, divide, RowLimit(fraction=row_fraction)) is not None) == is_shared


@pytest.mark.parametrize(
    ("job", "learners", "steps", "says"),
    [
        (SharedJob(120, accumulation=4, row_limit=RowLimit(fraction=1 / 8, reason="rows")), 4, 120, "4 micro-batches"),
        (SharedJob(120, accumulation=4, row_limit=RowLimit(fraction=1 / 8, reason="rows")), 5, 120, "divide the rows"),
        (SharedJob(120, row_limit=RowLimit(fraction=1 / 8, reason="rows")), 1, 120, "pass --divide steps"),
        (SharedJob(120, row_limit=RowLimit(fraction=1 / 2, reason="rows")), 4, 60, "fewer rows than there are"),
        (SharedJob(120, row_limit=RowLimit(fraction=1 / 2, reason="batch_norm")), 8, 30, "batch norm needs 16 rows"),
        (SharedJob(120, row_limit=RowLimit(reason="option")), 2, 60, "--divide steps keeps every batch whole"),
        (SharedJob(120, accumulation=2, keeps_steps=True), 4, 120, "by training on more data"),
    ],
)
def test_the_plan_says_what_is_divided_and_why(job: SharedJob, learners: int, steps: int, says: str) -> None:
    plan = job.describe(learners)
    assert job.global_steps(learners) == steps
    assert says in plan
    assert ("fewer steps than the script" in plan) == (steps < 120)


def test_a_tiny_batch_from_a_peer_does_not_overflow() -> None:
    assert Job(epochs=1, dataset_size=1000, batch_size=5e-324).total_steps == 2**40
