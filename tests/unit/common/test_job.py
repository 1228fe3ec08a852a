"""How a script describes its job, and which jobs the learners share."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
from decoupled_diloco import Job, SettingError
from decoupled_diloco.common.config import Compensation
from decoupled_diloco.common.data.plan import SharedJob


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
    ("job", "compensation", "is_shared"),
    [
        (Job(), "auto", False),
        (Job(steps=500), "auto", False),
        (Job(steps=501), "auto", True),
        (Job(steps=501), "off", False),
        (Job(steps=60, accumulation=2), "auto", True),
        (Job(steps=60, accumulation=2), "passes", False),
        (Job(steps=60, epochs=1), "off", True),
    ],
)
def test_a_job_is_shared_if_that_can_end_it_sooner(job: Job, compensation: Compensation, *, is_shared: bool) -> None:
    assert (SharedJob.of(job, compensation) is not None) == is_shared


def test_a_tiny_batch_from_a_peer_does_not_overflow() -> None:
    assert Job(epochs=1, dataset_size=1000, batch_size=5e-324).total_steps == 2**40
