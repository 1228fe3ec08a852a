"""The rule that chooses an adaptive H."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import pytest
from decoupled_diloco.common.config import ADAPTIVE, MAX_SYNC_EVERY, SHORTEST, RunSettings
from decoupled_diloco.syncer.rounds.interval import Choice, LearnerCost, choose_sync_every
from facts import assert_mentions, numbers_in


def choose(fast: int, *others: dict[str, float], current: int = 1, syncer_steps: float = 0.0, **options: Any) -> Choice:
    learners = [LearnerCost(name=f"fast-{n}") for n in range(fast)]
    learners += [LearnerCost(name=f"other-{n}", **cost) for n, cost in enumerate(others)]
    defaults: dict[str, Any] = {"sync_every": SHORTEST, "steps": 10_000}
    return choose_sync_every(
        learners, RunSettings(**defaults | options), fragments=12, current=current, syncer_steps=syncer_steps
    )


def assert_choice(choice: Choice, sync_every: int, cause: str, learners: Sequence[str] = ()) -> None:
    """Assert the interval, and that the reason names its cause and exactly these learners."""
    assert choice.sync_every == sync_every
    assert_mentions(choice.reason, cause)
    assert re.findall(r"\w+-\d+", choice.reason) == list(learners)


def test_fast_links_get_the_shortest_interval_unless_merges_overwrite_work() -> None:
    assert_choice(choose(4), 3, "fast")
    assert_choice(choose(4, adopt="overwrite"), 6, "delay")


def test_the_default_never_uses_more_traffic_than_its_run_length_calls_for() -> None:
    intervals = [choose(4, sync_every=ADAPTIVE, steps=steps).sync_every for steps in (50, 200, 300, 720, 10**9)]
    assert intervals == [4, 8, 12, 18, 24]
    assert choose(1, {"download": 42}, sync_every=ADAPTIVE).sync_every == 84
    assert choose(7, {"download": 42}, sync_every=ADAPTIVE).sync_every == 24


@pytest.mark.parametrize(
    ("sync_every", "steps", "step_seconds", "expected"),
    [
        (ADAPTIVE, 100, 0.2, 4),
        (ADAPTIVE, 300, 0.05, 15),
        (ADAPTIVE, 300, 0.001, 24),
        (ADAPTIVE, 60, 0.001, 6),  # ten cycles
        (SHORTEST, 300, 0.001, 3),
    ],
)
def test_fast_steps_limit_how_far_a_short_run_lowers_the_default_interval(
    sync_every: int, steps: int, step_seconds: float, expected: int
) -> None:
    learners = [LearnerCost(name="a"), LearnerCost(name="b")]
    settings = RunSettings(steps=steps, sync_every=sync_every)
    choice = choose_sync_every(learners, settings, fragments=4, current=1, step_seconds=step_seconds)
    assert choice.sync_every == expected


@pytest.mark.parametrize(
    ("cost", "expected"), [({"upload": 80}, 100), ({"download": 80}, 160), ({"latency": 2}, 9)], ids=str
)
def test_equal_links_get_the_interval_that_they_need(cost: dict[str, float], expected: int) -> None:
    assert choose(0, cost, cost) == Choice(expected, "to suit other-0, other-1")


def test_a_thin_link_is_served_only_if_its_work_is_worth_the_longer_interval() -> None:
    assert choose(1, {"download": 20}) == Choice(40, "to suit other-0")
    assert_choice(choose(7, {"download": 20}), 3, "fast", ["other-0"])
    assert choose(7, {"download": 20, "weight": 7}).sync_every == 40
    assert choose(1, {"download": 2000}).sync_every == 3


@pytest.mark.parametrize("link", [{"upload": 64}, {"download": 40}], ids=str)
def test_a_short_run_does_not_raise_the_interval_for_a_link_that_a_long_one_serves(link: dict[str, float]) -> None:
    intervals = [choose(2, link, sync_every=ADAPTIVE, steps=steps).sync_every for steps in (480, 1200, 10**6)]
    assert intervals == [12, 24, 80]


def test_a_resumed_job_is_judged_by_its_remaining_steps() -> None:
    assert choose(2, {"download": 40}, sync_every=ADAPTIVE).sync_every == 80
    assert choose(2, {"download": 40}, sync_every=ADAPTIVE, start_step=8800).sync_every == 24


@pytest.mark.parametrize(
    ("adopt", "steps", "expected"),
    [("rebase", 480, 27), ("rebase", 10_000, 27), ("overwrite", 480, 48), ("overwrite", 10_000, 54)],
)
def test_a_delay_that_all_learners_have_is_worth_a_longer_interval_in_a_short_run(
    adopt: str, steps: int, expected: int
) -> None:
    far = {"latency": 8.0}
    assert choose(0, far, far, sync_every=ADAPTIVE, steps=steps, adopt=adopt).sync_every == expected


@pytest.mark.parametrize(
    ("cost", "expected"),
    [({"upload": 64}, ("other-0",)), ({"latency": 20}, ("other-0",)), ({"upload": 24}, ()), ({"step": 20}, ())],
    ids=str,
)
def test_a_learner_is_unserved_if_its_link_loses_most_of_its_work(cost: dict[str, float], expected: Any) -> None:
    assert choose(7, cost, sync_every=ADAPTIVE, steps=1200).unserved == expected


def test_equal_links_are_never_unserved() -> None:
    assert choose(0, {"latency": 90}, {"latency": 90}, steps=100).unserved == ()


@pytest.mark.parametrize("current", [24, 120])
def test_noise_does_not_flip_between_two_intervals_of_equal_value(current: int) -> None:
    for download in range(58, 62):
        assert (
            choose(2, {"download": download}, sync_every=ADAPTIVE, adopt="overwrite", current=current).sync_every
            == current
        )


def test_links_that_every_round_waits_for_are_always_served() -> None:
    assert choose(7, {"upload": 800}, quorum=8).sync_every == 1000
    assert choose(1, *[{"upload": 8e4}] * 3).sync_every == 100_000
    assert choose(0, {"download": 1e18}).sync_every == MAX_SYNC_EVERY


def test_the_syncer_limits_the_interval() -> None:
    assert_choice(choose(4, syncer_steps=9.5), 10, "syncer")


def test_the_message_gives_the_traffic_per_hour() -> None:
    message = Choice(10, "why").describe(0.36, delta_bytes=5_000_000, update_bytes=2_345_678_901)
    assert numbers_in(message) == [10, 5, 2.3]
    assert_mentions(message, "why", "5.0 GB", "2.3 TB", "hour")
