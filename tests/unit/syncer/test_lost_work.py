"""The causes of lost tokens, and who is blamed for them."""

from __future__ import annotations

from collections.abc import Collection

from decoupled_diloco.syncer.protocol.lost_work import LostTokenCauses, LostWorkMonitor
from rounds_driver import P, driven


class Observed:
    """Two learners. w0 always answers, and w1 does what a test says."""

    def __init__(self) -> None:
        self.driver, self.causes, self.monitor = driven(2, steps=1000), LostTokenCauses(), LostWorkMonitor()
        self.lost: dict[str, int] = {}
        self.warnings: list[str] = []

    def run(self, seconds: int, w1: Collection[str] = ("steps", "answers"), *, is_outage: bool = False) -> None:
        driver, rounds = self.driver, self.driver.rounds
        for _ in range(seconds):
            driver.tick(1.0)
            driver.adopt_all()
            for name, worker in driver.workers.items():
                if name == "w0" or "steps" in w1:
                    driver.step(worker)
                for fragment in list(rounds.calls) if name == "w0" or "answers" in w1 else ():
                    driver.answer(worker, fragment)
            self.lost = self.causes.update(rounds, self.lost, driver.now, is_outage=is_outage)
            if is_outage:
                self.monitor.skip_outage(rounds)
            self.warnings += [warning for _, warning in self.monitor.update(rounds, driver.now)]


def test_a_learner_that_misses_merges_is_warned() -> None:
    run = Observed()
    run.run(20 * P, w1=["steps"])
    assert run.warnings


def test_the_work_of_a_learner_that_dies_is_not_called_late_while_its_death_is_undetected() -> None:
    run = Observed()
    run.run(3 * P)
    before = run.driver.rounds.ledger.account("w1").lost
    run.run(5 * P, w1=[])
    assert run.lost["down"] == run.driver.rounds.ledger.account("w1").lost - before > 0


def test_no_learner_is_blamed_for_what_is_lost_in_an_outage() -> None:
    run = Observed()
    run.run(3 * P)
    run.run(20 * P, w1=["steps"], is_outage=True)
    run.run(10 * P)
    assert run.lost["outage"] > 0.95 * run.driver.rounds.ledger.total().lost
    assert run.warnings == []
