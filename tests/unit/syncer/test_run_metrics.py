"""Run metrics: run time and uptime, also after the syncer was down."""

from __future__ import annotations

from typing import Any

import pytest
from decoupled_diloco.syncer.status.run_metrics import MetricsTracker
from records import reread

TYPICAL = 0.5


def merged(metrics: MetricsTracker, now: float, contributors: int = 1, live: int = 1) -> None:
    metrics.record_merge(now, contributors=contributors, live=live, typical_seconds=TYPICAL, seconds=0.01)


def summary(metrics: MetricsTracker) -> dict[str, Any]:
    return metrics.to_summary()


def test_the_runs_clock_starts_with_the_earliest_first_step() -> None:
    metrics = MetricsTracker(10, steps_between=1.0)
    metrics.record_first_step(100.0, 0.0)  # it joined and has not stepped yet
    assert summary(metrics)["seconds"] == 0
    metrics.record_first_step(100.0, 2.0)
    metrics.record_first_step(101.0, 5.0)
    metrics.record_first_step(102.0, 1.0)
    assert summary(metrics)["seconds"] == 6


def test_only_what_a_gap_has_beyond_two_rounds_counts_against_the_uptime() -> None:
    metrics = MetricsTracker(10, steps_between=1.0)
    metrics.record_first_step(0.5, 0.5)
    for now in (1.0, 2.0, 2.5, 7.5, 10.0):
        merged(metrics, now)
    metrics.record_first_step(10.0, 10.0)
    told = summary(metrics)
    assert told["longest_merge_gap_seconds"] == 5
    assert told["seconds_to_first_merge"] == 1
    assert told["uptime"] == pytest.approx(1 - (4.0 + 1.5) / 10)


def test_participation_is_a_share_and_bytes_of_an_all_reduce_follow_the_global_step() -> None:
    metrics = MetricsTracker(10, steps_between=1.0)
    metrics.record_step(3, live=2)
    metrics.record_step(3, live=9)
    metrics.record_step(5, live=1)
    for contributors, live in ((1, 2), (2, 2), (3, 2), (1, 0)):
        merged(metrics, 1.0, contributors, live)
    assert summary(metrics)["merge_participation"] == pytest.approx(3.5 / 4)
    assert summary(metrics)["bytes_f32_allreduce"] == 3 * 2 * 1 * 4 * 10


def resumed(metrics: MetricsTracker, now: float) -> MetricsTracker:
    again = MetricsTracker(10, steps_between=1.0)
    again.restore(reread(metrics.to_record()), now)
    return again


def test_time_in_which_a_learner_trained_while_the_syncer_was_away_counts_and_so_does_the_gap() -> None:
    metrics = MetricsTracker(10, steps_between=1.0)
    metrics.record_first_step(10.0, 10.0)
    for second in range(1, 11):
        merged(metrics, float(second))
    again = resumed(metrics, now=1000.0)  # another process, another clock
    again.record_first_step(1000.0, 30.0)  # 20 s later: this learner has been at work all the time
    merged(again, 1000.0)
    told = summary(again)
    assert told["seconds"] == 30
    assert told["longest_merge_gap_seconds"] == 20
    assert told["uptime"] == pytest.approx(1 - 19 / 30, abs=1e-3)
    assert told["seconds_to_first_merge"] == 1
    assert told["merges"] == 11


def test_a_night_in_which_nobody_trained_does_not_count() -> None:
    metrics = MetricsTracker(10, steps_between=1.0)
    metrics.record_first_step(10.0, 10.0)
    merged(metrics, 10.0)
    again = resumed(metrics, now=5.0)
    again.record_first_step(8.0, 1.0)  # a fresh learner, 2 s after the start
    merged(again, 8.0)
    told = summary(again)
    assert told["seconds"] == 13
    assert told["longest_merge_gap_seconds"] == 3


@pytest.mark.parametrize(
    ("reports", "seconds"),
    [((0.0, 0.5), 10.5), ((0.0, 4.0), 14), ((30.0, 31.0), 31)],
    ids=["new", "slow first step", "kept training"],
)
def test_a_stopped_run_does_not_count_the_startup_of_its_learners(reports: tuple[float, float], seconds: float) -> None:
    metrics = MetricsTracker(10, steps_between=1.0)
    metrics.record_first_step(10.0, 10.0)
    again = resumed(metrics, now=100.0)
    again.pause()
    again.record_first_step(120.0, reports[0])
    again.record_first_step(121.0, reports[1])
    assert summary(again)["seconds"] == seconds
