"""The causes of lost tokens, and who is blamed for them."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

import pytest
from decoupled_diloco.common.config import SyncerConfig
from decoupled_diloco.syncer.rounds.rounds import Rounds
from decoupled_diloco.syncer.status.tracker import StatusTracker, SyncerState
from rounds_driver import SIZES, P, driven


class Observed:
    """Two learners. w0 always answers, and w1 does what a test says."""

    def __init__(self) -> None:
        self.driver = driven(2, steps=1000)
        self._start_tracking()
        self.warnings: list[str] = []

    def run(self, seconds: int, w1: Collection[str] = ("steps", "answers"), *, is_outage: bool = False) -> None:
        driver, rounds = self.driver, self.driver.rounds
        for _ in range(seconds):
            driver.tick(1.0)
            driver.adopt_all()
            for name, worker in driver.workers.items():
                if name == "w0" or "steps" in w1:
                    driver.step(worker)
                for fragment in list(rounds.open.by_fragment) if name == "w0" or "answers" in w1 else ():
                    driver.answer(worker, fragment)
            self._update(is_outage=is_outage)

    @property
    def lost(self) -> dict[str, int]:
        return self.status.sums.lost_by_cause

    def _start_tracking(self) -> None:
        config = SyncerConfig(settings=self.driver.rounds.settings, task=None, broker="tcp://a:1", directory=Path())
        self.status = StatusTracker(config, 1, self.driver.now)

    def _update(self, *, is_outage: bool) -> None:
        now = self.status.echo_at = self.driver.now
        state = SyncerState("running", broker_problem="it is down" if is_outage else "")
        advice = self.status.update(state, self.driver.rounds, now, now)
        self.warnings += [each.learner for each in advice if each.kind == "work_lost"]

    def restart(self, *, was_stopped: bool, new_incarnations: bool = False) -> None:
        """Replace the syncer, and count the causes from zero."""
        driver, old = self.driver, self.driver.rounds
        driver.rounds = Rounds(old.settings, SIZES, old.term + 1)
        self._start_tracking()
        driver.rounds.resume(old.to_record(), driver.now)
        self.status.lost_causes.resume(driver.rounds, driver.now, was_stopped=was_stopped)
        self._update(is_outage=True)  # the broker has not answered yet
        driver.now += 1
        for name, worker in list(driver.workers.items()):
            if new_incarnations:
                driver.join(name, worker.incarnation + 10)
            else:
                driver.rounds.join(*worker.who, driver.now)


def test_a_learner_that_misses_merges_is_warned() -> None:
    run = Observed()
    run.run(20 * P, w1=["steps"])
    assert set(run.warnings) == {"w1"}


@pytest.mark.parametrize("age", range(4 * P, 8 * P))
def test_a_single_crash_is_no_reason_for_a_warning(age: int) -> None:
    run = Observed()
    run.run(age)
    run.run(2 * P, w1=[])
    run.driver.join("w1", 9)
    run.run(P, w1=["steps"])  # its first deltas are late
    run.run(10 * P)
    assert run.warnings == []


def test_a_learner_that_always_crashes_before_a_merge_is_warned() -> None:
    run = Observed()
    for incarnation in range(10, 20):
        run.driver.join("w1", incarnation)
        run.run(P, w1=["steps"])
    assert run.warnings == ["w1"]


def test_the_work_of_a_learner_that_dies_is_not_called_late_while_its_death_is_undetected() -> None:
    run = Observed()
    run.run(3 * P)
    before = run.driver.rounds.accounts.ledger.account("w1").lost
    run.run(5 * P, w1=[])
    assert run.lost["down"] == run.driver.rounds.accounts.ledger.account("w1").lost - before > 0


def test_no_learner_is_blamed_for_what_is_lost_in_an_outage() -> None:
    run = Observed()
    run.run(3 * P)
    run.run(20 * P, w1=["steps"], is_outage=True)
    run.run(10 * P)
    assert run.lost["outage"] > 0.95 * run.driver.rounds.accounts.ledger.total().lost
    assert run.warnings == []


def test_a_run_that_is_stopped_and_resumed_has_had_no_outage() -> None:
    run = Observed()
    run.run(3 * P)
    before = run.driver.rounds.accounts.ledger.total()
    run.restart(was_stopped=True, new_incarnations=True)
    run.run(5 * P)
    assert run.lost["left"] >= before.pending > 0
    assert not {"outage", "down"} & {cause for cause, tokens in run.lost.items() if tokens}


@pytest.mark.parametrize("was_stopped", [False, True])
def test_learners_that_outlive_their_syncer_have_had_an_outage(was_stopped: bool) -> None:
    run = Observed()
    run.run(3 * P)
    run.restart(was_stopped=was_stopped)
    run.run(5 * P, w1=["steps"])
    assert run.lost["outage"] > 0
    assert run.lost.get("down", 0) == run.lost.get("left", 0) == 0


def test_a_learner_that_dies_soon_after_an_outage_is_counted_as_down() -> None:
    run = Observed()
    run.run(3 * P)
    run.restart(was_stopped=False)
    run.run(1)
    pending = run.driver.rounds.accounts.ledger.account("w1").pending
    run.run(5 * P, w1=[])
    assert run.lost["down"] >= pending > 0
