"""Assignments of rows against false reports, and across a restart with another length."""

from __future__ import annotations

from dataclasses import replace

import pytest
from decoupled_diloco.common.data.corpus import DataReport
from decoupled_diloco.common.data.job import epoch_positions
from decoupled_diloco.common.data.plan import SharedJob
from decoupled_diloco.common.data.ranges import Range, split
from decoupled_diloco.common.net import frames
from decoupled_diloco.common.net.messages import SyncerHeartbeat
from decoupled_diloco.common.schema import MAX_COUNT
from decoupled_diloco.syncer.rounds.division import EXPIRY_STEPS
from decoupled_diloco.syncer.rounds.rounds import Rounds
from records import reread
from rounds_driver import SIZES, RoundsDriver, Worker, driven

JOB = SharedJob(steps=10_000, dataset_size=100_000, epoch_positions=100_000)


def started(initial_learners: int = 1) -> tuple[RoundsDriver, Worker]:
    driver = driven(0)
    driver.rounds.share_job(JOB.steps, initial_learners, JOB)
    return driver, join(driver, Worker("honest", 1))


def join(driver: RoundsDriver, worker: Worker, epochs_per_step: float = 1 / JOB.steps) -> Worker:
    driver.rounds.join(*worker.who, driver.now, dataset_size=JOB.dataset_size, epochs_per_step=epochs_per_step)
    driver.rounds.heartbeat(worker.heartbeat(), driver.now)
    return worker


def leases(rounds: Rounds) -> dict[str, tuple[Range, ...]]:
    return {each.name: each.lease.ranges[0] for each in rounds.division.assignments() if each.lease}


def report(driver: RoundsDriver, worker: Worker, *trained: Range, steps: int = 1) -> None:
    worker.steps += steps
    driver.rounds.heartbeat(replace(worker.heartbeat(), data=DataReport(trained)), driver.now)


@pytest.mark.parametrize(("names", "initial_learners"), [(1, 1), (20, 1), (1, 16)])
@pytest.mark.parametrize("epochs_per_step", [5e-324, 1e-16, 1e-4, 1e15])
def test_absurd_speeds_and_rows_beyond_the_end_do_not_count(
    names: int, initial_learners: int, epochs_per_step: float
) -> None:
    driver, honest = started(initial_learners)
    liars = [Worker(f"liar-{number}", 2 + number, step_seconds=1e-9) for number in range(names)]
    for liar in liars:
        join(driver, liar, epochs_per_step)
    for second in range(1, 11):
        driver.tick(1.0)
        report(driver, honest, (0, 10 * second))
        for liar in 3 * liars:
            report(driver, liar, (3 * JOB.total, MAX_COUNT), steps=10**9)

    shared = driver.rounds.shared
    assert shared is not None
    # Without a map-style dataset, a learner is credited with the steps that it claims (see
    # simulator/test_false_progress.py).
    limit = 10 if epoch_positions(JOB.dataset_size, epochs_per_step) else JOB.steps
    assert 0 < shared.global_step(JOB.steps) <= driver.rounds.clock.t <= limit
    heartbeat = SyncerHeartbeat(run="run", term=1, state="running", t=0, steps=1, step_seconds=0, syncer=1)
    heartbeat = replace(
        heartbeat, job=shared.job, job_state=shared.state(), assignments=driver.rounds.division.assignments()
    )
    assert frames.decode(frames.encode(heartbeat)) == heartbeat, "the liars cannot make the heartbeat invalid"


def test_scattered_reports_do_not_grow_the_state() -> None:
    driver, worker = started()
    for start in range(1, 400, 2):
        report(driver, worker, (start, start + 1))
    assert leases(driver.rounds) == {"honest": ((0, JOB.total),)}


@pytest.mark.parametrize(("done", "steps"), [(100_000, 15_000), (30_000, 15_000), (30_000, 5000)])
def test_another_length_at_a_restart_changes_the_epochs(done: int, steps: int) -> None:
    driver, worker = started()
    report(driver, worker, (0, done))
    driver.tick()
    state = reread(driver.rounds.to_record())
    rounds = driver.rounds = Rounds(replace(driver.rounds.settings, steps=steps), SIZES, term=2)
    rounds.resume(state, driver.now)
    join(driver, Worker("honest", 2))
    assert rounds.shared is not None
    assert (rounds.is_running, rounds.clock.t, rounds.shared.job.epochs) == (True, done // 10, steps / JOB.steps)
    assert leases(rounds) == {"honest": ((done, 10 * steps),)}


def test_a_learner_that_claims_a_huge_batch_hoards_the_rows_only_until_its_assignment_expires() -> None:
    driver, honest = started()
    liar = join(driver, Worker("liar", 2, step_seconds=1.0), epochs_per_step=1.0)
    for second in range(300):
        driver.tick(1.0)
        assignments = leases(driver.rounds)
        assert assignments["honest"] or second <= EXPIRY_STEPS
        report(driver, honest, *split(assignments["honest"], 10)[0])
        report(driver, liar, *split(assignments["liar"], 1)[0])
