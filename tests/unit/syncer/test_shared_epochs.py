"""Assignments of rows against false reports, and across a restart with another length."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
from decoupled_diloco.common.epochs import Job, Range, split
from decoupled_diloco.common.net import frames
from decoupled_diloco.common.net.messages import MAX_COUNT, SyncerHeartbeat
from decoupled_diloco.syncer.rounds.rounds import Rounds
from decoupled_diloco.syncer.rounds.shared_epochs import EXPIRY_STEPS
from rounds_driver import SIZES, RoundsDriver, Worker, driven

JOB = Job(rows=100_000, epochs=1.0, total=100_000, steps=10_000)


def started(initial_learners: int = 1) -> tuple[RoundsDriver, Worker]:
    driver = driven(0)
    driver.rounds.share_epochs(JOB.steps, initial_learners, JOB)
    return driver, driver.join("honest", 1)


def report(driver: RoundsDriver, worker: Worker, *trained: Range, steps: int = 1) -> None:
    worker.steps += steps
    driver.rounds.heartbeat(replace(worker.heartbeat(), trained=trained), driver.now)


@pytest.mark.parametrize(("names", "initial_learners"), [(1, 1), (20, 1), (1, 16)])
@pytest.mark.parametrize("epochs_per_step", [5e-324, 1e-4, 1e15])
def test_absurd_speeds_and_rows_beyond_the_end_do_not_count(
    names: int, initial_learners: int, epochs_per_step: float
) -> None:
    driver, honest = started(initial_learners)
    liars = [Worker(f"liar-{number}", 2 + number, step_seconds=1e-9) for number in range(names)]
    for liar in liars:
        driver.rounds.join(*liar.who, driver.now, epochs_per_step=epochs_per_step)
    for second in range(1, 11):
        driver.tick(1.0)
        report(driver, honest, (0, 10 * second))
        for liar in 3 * liars:
            report(driver, liar, (3 * JOB.total, MAX_COUNT), steps=10**9)

    shared = driver.rounds.shared
    assert shared is not None
    assert 0 < shared.global_step(JOB.steps) <= driver.rounds.clock.t <= 10
    heartbeat = SyncerHeartbeat(run="run", term=1, state="running", t=0, steps=1, step_seconds=0, syncer=1)
    heartbeat = replace(heartbeat, job=shared.job, job_state=shared.state(), assignments=shared.assignments())
    assert frames.decode(frames.encode(heartbeat)) == heartbeat, "the liars cannot make the heartbeat invalid"


def test_scattered_reports_do_not_grow_the_state() -> None:
    driver, worker = started()
    for start in range(1, 400, 2):
        report(driver, worker, (start, start + 1))
    assert driver.rounds.shared is not None
    assert [assignment.ranges for assignment in driver.rounds.shared.assignments()] == [((0, JOB.total),)]


@pytest.mark.parametrize(("done", "steps"), [(100_000, 15_000), (30_000, 15_000), (30_000, 5000)])
def test_another_length_at_a_restart_changes_the_epochs(done: int, steps: int) -> None:
    driver, worker = started()
    report(driver, worker, (0, done))
    driver.tick()
    state = json.loads(json.dumps(driver.rounds.to_json()))
    rounds = driver.rounds = Rounds(replace(driver.rounds.settings, steps=steps), SIZES, term=2)
    rounds.resume(state, driver.now)
    driver.join("honest", 2)
    assert rounds.shared is not None
    assert (rounds.is_running, rounds.clock.t, rounds.shared.job.epochs) == (True, done // 10, steps / JOB.steps)
    assert [assignment.ranges for assignment in rounds.shared.assignments()] == [((done, 10 * steps),)]


def test_a_learner_that_claims_a_huge_batch_hoards_the_rows_only_until_its_assignment_expires() -> None:
    driver, honest = started()
    driver.rounds.join("liar", 2, driver.now, epochs_per_step=1.0)
    liar, shared = Worker("liar", 2, step_seconds=1.0), driver.rounds.shared
    assert shared is not None
    for second in range(300):
        driver.tick(1.0)
        assignments = {assignment.name: assignment.ranges for assignment in shared.assignments()}
        assert assignments["honest"] or second <= EXPIRY_STEPS
        report(driver, honest, *split(assignments["honest"], 10)[0])
        report(driver, liar, *split(assignments["liar"], 1)[0])
