"""Any network: whatever befalls learners and messages, the rules hold, and the run ends once all is calm."""

from __future__ import annotations

from itertools import pairwise
from random import Random
from statistics import mean

import pytest
from checked_run import TOKENS, check_run
from fault_schedules import Schedule, any_bad_neighbor, any_schedule, any_syncer_faults
from hypothesis import example, given, settings
from hypothesis import strategies as st
from searching import examples

schedules = st.randoms(use_true_random=False).map(any_schedule)


@pytest.mark.timeout(0)
@settings(max_examples=examples(100))
@given(schedules)
def test_learners_that_count_keep_all_rules_on_any_network(schedule: Schedule) -> None:
    check_run(schedule, trains=False)


@pytest.mark.timeout(0)
@settings(max_examples=examples(20))
@given(schedules)
def test_learners_that_train_keep_all_rules_on_any_network(schedule: Schedule) -> None:
    check_run(schedule, trains=True)


@pytest.mark.timeout(0)
@settings(max_examples=examples(12))
@given(st.integers(0, 2**32), st.booleans())
def test_nothing_published_is_undone_by_syncer_kills_on_any_network(seed: int, trains: bool) -> None:
    check_run(any_syncer_faults(Random(seed)), trains=trains)


@pytest.mark.timeout(0)
@settings(max_examples=examples(10))
@given(st.integers(0, 2**32))
@example(4).via("the first step time of the run is tiny and false")
@example(27).via("a joiner reports a tiny step time")
@example(33).via("an uplink stalls for the whole run")
def test_healthy_learners_keep_their_pace_beside_a_faulty_one(seed: int) -> None:
    schedule = any_bad_neighbor(Random(seed))
    merged = [intervals for (who, _), intervals in check_run(schedule, trains=False).items() if who[0] != "c"]
    periods = [(later[1] - earlier[1]) / TOKENS for each in merged for earlier, later in pairwise(each[1:-1])]
    assert mean(periods) == pytest.approx(schedule.settings.sync_every, rel=0.1)
    # Alone, they would merge 11 of every 12 steps. Waiting out a grace window costs one more.
    assert sum(end - begin for each in merged for begin, end in each) / sum(each[-1][1] for each in merged) >= 10 / 12
