"""Figures of learners in summary.json."""

from __future__ import annotations

from decoupled_diloco.common.config import RunSettings
from decoupled_diloco.common.net.messages import Alive
from decoupled_diloco.syncer.protocol.run_metrics import learner_rows
from decoupled_diloco.syncer.rounds.rounds import Rounds


def test_a_learner_has_one_row_for_all_its_incarnations_also_when_it_is_no_longer_a_member() -> None:
    rounds = Rounds(RunSettings(sync_every=2, overlap=1), [10], 1)
    for incarnation, steps in ((1, 5), (2, 3)):
        rounds.join("a", incarnation, 0.0)
        counters = {"local_steps": steps, "tokens": 100 * steps, "inner_seconds": float(steps)}
        report = Alive(
            run="run",
            name="a",
            incarnation=incarnation,
            epoch=1,
            step_seconds=1.0,
            session_seconds=0.0,
            last_step_age_seconds=0.0,
            since_first_step_seconds=9.0,
            **counters,  # type: ignore[arg-type]
        )
        rounds.alive(report, 1.0)
    (member,) = learner_rows(rounds)
    del rounds.members.by_name["a"]
    (gone,) = learner_rows(rounds)
    assert (member.state, member.incarnation, gone.state, gone.incarnation) == ("live", 2, "gone", 0)
    for row in (member, gone):
        assert (row.local_steps, row.inner_seconds, row.tokens_reported) == (8, 8.0, 800)
        assert "host" not in row.lasting(), "it matters only while the run is up"
