"""Virtual time of the baselines, against values computed by hand and the goodput simulation."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from decoupled_diloco.common.errors import SettingError
from diloco_lab.experiments.timeline import Timeline
from diloco_lab.simulator.goodput import simulate
from diloco_lab.simulator.settings import ClusterPlan, FailureModel
from facts import raises_with


def timeline(steps: int = 10, **cluster: Any) -> Timeline:
    """Four learners and a million parameters: a bf16 ring all-reduce sends 24 Mbit from each."""
    return Timeline(ClusterPlan(learners=4, latency_seconds=0.0, **cluster), FailureModel(), 1, 10**6, steps)


def test_data_parallel_hides_a_part_of_its_all_reduce_and_diloco_none() -> None:
    slow = timeline(megabit=12.0)
    assert slow.lone()[-1].end == 10
    assert slow.data_parallel()[-1].end == pytest.approx(10 * (1 + 2 - 2 / 3))
    assert slow.diloco(4, "bf16")[-1].end == pytest.approx(10 + 3 * 2)
    assert sum(step.bytes_sent for step in slow.data_parallel()) == 10 * 12e6
    assert sum(step.bytes_sent for step in slow.diloco(4, "bf16")) == 3 * 12e6


def test_both_wait_for_the_slowest_learner_and_stop_within_the_time() -> None:
    mixed = replace(timeline(31, slowest=3.0), equal_time=True)
    assert [len(steps) for steps in (mixed.lone(), mixed.data_parallel(), mixed.diloco(4, "bf16"))] == [31, 10, 10]
    with raises_with(SettingError, "2 steps", "link"):
        replace(mixed, steps=2).data_parallel()


def test_late_learners_enlarge_the_batch() -> None:
    assert [len(step.shares) for step in timeline(4, late=2, late_seconds=2.0).data_parallel()] == [4, 4, 6, 6]


def test_data_parallel_under_failures_has_the_goodput_of_an_elastic_cluster() -> None:
    steps = replace(timeline(3000, chips=1_200_000), equal_time=True).data_parallel()
    expected = simulate("elastic", 4, 1_200_000, FailureModel(), steps=3000, seed=0).goodput
    assert sum(sum(step.shares) for step in steps) / (4 * 3000) == pytest.approx(expected, abs=0.04)
