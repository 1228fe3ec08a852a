"""Metrics of learners in summary.json."""

from __future__ import annotations

from decoupled_diloco.common.config import RunSettings
from decoupled_diloco.common.net.messages import LearnerHeartbeat
from decoupled_diloco.syncer.rounds.rounds import Rounds
from decoupled_diloco.syncer.status.run_metrics import learner_rows
from rounds_driver import driven


def test_a_learner_has_one_row_for_all_its_incarnations_also_when_it_is_no_longer_a_member() -> None:
    rounds = Rounds(RunSettings(sync_every=2, overlap=1), [10], 1)
    for incarnation, steps in ((1, 5), (2, 3)):
        rounds.join("a", incarnation, 0.0)
        counters = {"local_steps": steps, "tokens": 100 * steps, "inner_seconds": float(steps)}
        report = LearnerHeartbeat(
            run="run",
            name="a",
            incarnation=incarnation,
            term=1,
            step_seconds=1.0,
            session_seconds=0.0,
            last_step_age_seconds=0.0,
            since_first_step_seconds=9.0,
            **counters,  # type: ignore[arg-type]
        )
        rounds.heartbeat(report, 1.0)
    (member,) = learner_rows(rounds)
    del rounds.members.by_name["a"]
    (gone,) = learner_rows(rounds)
    assert (member.state, member.incarnation, gone.state, gone.incarnation) == ("live", 2, "gone", 0)
    for row in (member, gone):
        assert (row.local_steps, row.inner_seconds, row.tokens_reported) == (8, 8.0, 800)
        assert "host" not in row.lasting(), "it matters only while the run is up"


def test_a_loss_is_dated_by_the_global_step_at_which_it_was_reported() -> None:
    driver = driven(2)
    staying = driver.workers["w0"]
    for _ in range(10):
        driver.tick(1.0)
        for fragment in list(driver.rounds.open.by_fragment):
            driver.answer(staying, fragment)
        driver.adopt_all()
        driver.step(staying)
    assert driver.rounds.clock.t > 0
    assert [row.loss_step for row in learner_rows(driver.rounds)] == [driver.rounds.clock.t, 2]
