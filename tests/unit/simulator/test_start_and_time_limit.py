"""--wait-for and --max-time, in virtual time."""

from __future__ import annotations

from functools import partial

import pytest
from decoupled_diloco.common.config import OUT_OF_TIME
from decoupled_diloco.common.data.job import Job
from diloco_lab.simulator.network import NetworkPath, VirtualStorage
from scripted_run import Learner, Run

STEPS = Job(steps=500)
"""So short that each learner takes all of the steps."""
SHARED_STEPS = Job(steps=5000)
EPOCHS = Job(epochs=1, dataset_size=20_000, batch_size=4, divide_rows=False)


def add_learner(run: Run, name: str, length: Job, seconds: float, at: float = 0.0) -> dict[float, float]:
    """Add a learner with a linear decay from 1. The result gets the rate of each step, by the time of its start."""
    rates = {}

    def train(me: Learner) -> None:
        while not me.session.finished:
            rates[run.network.now] = me.session.learning_rate(lambda done: 1 - done) / me.session.adapter.ramp
            me.spend(seconds)
            me.session.step(4)

    run.add(name, length, train, at)
    return rates


def finish(run: Run) -> float:
    """Return the time at which the final model exists."""
    times = []
    run.network.at_finish = lambda: times.append(run.network.now)
    run.finish(run.learners[-1])
    return times[0]


def test_a_run_waits_for_enough_live_learners_and_plans_its_epochs_for_them() -> None:
    run, length = Run(1, wait_for=2), Job(epochs=1, dataset_size=160, batch_size=4, divide_rows=False)
    dead = run.add("dead", length, Learner.train)
    run.network.at(4.9, dead.link.abandon)
    home, cloud = add_learner(run, "home", length, 0.5, at=5), add_learner(run, "cloud", length, 0.5, at=100)

    def check_waiting() -> None:
        status, connection = run.network.syncer.status.latest, run.learners[1].link.mailbox.connection
        assert status is not None
        assert (status.run.state, status.run.blocked) == ("waiting", None)
        assert "1 of 2: home" in str(status.run.start_wait)
        assert "1 of 2: home" in connection.waits_for
        assert connection.progress_at > 97, "its join does not time out"

    run.network.at(99, check_waiting)
    finish(run)
    assert 100 < min(home) == min(cloud) < 102
    assert (run.rounds.settings.steps, run.rounds.settings.quorum) == (20, 1)


def test_a_run_that_has_begun_does_not_wait_again() -> None:
    run = Run(wait_for=2, steps=40, storage=VirtualStorage(0.01))
    run.add("brief", STEPS, lambda me: me.train(0.5, range(3)))
    add_learner(run, "home", STEPS, 0.5)
    run.network.at(10, partial(run.network.kill_syncer, 1))
    assert finish(run) < 25


@pytest.mark.parametrize(
    ("length", "seconds"), [(STEPS, (1, 1.5)), (STEPS, (3, 8)), (SHARED_STEPS, (3, 8)), (EPOCHS, (5, 7))]
)
def test_a_run_ends_on_time_with_its_rate_decayed(length: Job, seconds: tuple[float, float]) -> None:
    run = Run(wait_for=2, max_time=90, path=NetworkPath(latency_seconds=0.1))
    home, cloud = add_learner(run, "home", length, seconds[0]), add_learner(run, "cloud", length, seconds[1], at=20)
    assert 80 < finish(run) - min(home) <= 90
    for rates, step_seconds in zip((home, cloud), seconds, strict=True):
        assert rates[min(rates)] == 1
        slope = (1 if length is STEPS else 2) / 80  # two learners that share a job decay in half of the time
        assert 0 < rates[max(rates)] < slope * step_seconds
    assert run.rounds.ending.ended_early == OUT_OF_TIME
    assert not run.network.syncer.end_of_run.missing_work
    progress = run.learners[0].session.progress
    assert progress.fraction == 1
    assert len(cloud) - 2 <= progress.step <= len(home), "steps count only work"


def test_the_limit_includes_the_last_rounds_on_a_slow_link() -> None:
    run = Run(max_time=90, path=NetworkPath(megabit=0.002))  # the model takes 8 s in each direction
    rates = add_learner(run, "home", STEPS, 2)
    assert 83 < finish(run) - min(rates) <= 92


def test_a_generous_limit_changes_nothing() -> None:
    run = Run(max_time=100, steps=10)
    rates = add_learner(run, "home", STEPS, 0.5)
    finish(run)
    assert list(rates.values()) == pytest.approx([1 - step / 10 for step in range(10)])
    assert not run.rounds.ending.ended_early


def test_an_outage_counts_if_a_learner_trains_through_it() -> None:
    run = Run(max_time=60, storage=VirtualStorage(0.01))
    rates = add_learner(run, "home", STEPS, 1)
    for at in (10, 35):
        run.network.at(at, partial(run.network.kill_syncer, 15))
    assert 57 < finish(run) - min(rates) <= 60
    assert list(rates.values()) == pytest.approx([1 - (at - min(rates)) / 58 for at in rates], abs=0.03)


def test_a_pause_of_the_whole_run_does_not_count() -> None:
    run = Run(max_time=40, storage=VirtualStorage(0.01))
    run.add("home", STEPS, lambda me: me.train(1, range(20)))
    run.network.at(22, partial(run.network.kill_syncer, 50))
    rates = add_learner(run, "home", STEPS, 1, at=100)
    assert 116 < finish(run) <= 121
    assert rates[min(rates)] == pytest.approx(0.5, abs=0.05)
