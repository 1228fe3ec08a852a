"""A learner can end a run by reporting false progress, but the run can then be extended."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from decoupled_diloco.common.data.corpus import DataReport
from decoupled_diloco.common.data.job import Job
from decoupled_diloco.common.schema import MAX_COUNT
from diloco_lab.simulator.network import VirtualStorage
from scripted_run import Learner, Run

STEPS = Job(steps=100)
EPOCHS = Job(epochs=4, dataset_size=200, batch_size=4, divide_rows=False)


def finished_after_a_lie(length: Job, **claims: Any) -> Run:
    """Two learners have 100 steps each to take. After about 20, the pacer sends a heartbeat with false `claims`."""

    def lie() -> None:
        liar = run.rounds.clock.pacing.pacer or run.rounds.members.by_name["b"]
        assert liar.heartbeat is not None
        run.network.syncer.receive(replace(liar.heartbeat, **claims), run.network.now, run.network.now)

    run = Run(2, storage=VirtualStorage(0.01), sync_every=12)  # shorter deltas are rescaled, which blurs the count
    for name in "ab":
        run.add(name, length, Learner.train)
    run.network.at(2.5, lie)
    run.finish(*run.learners)
    return run


@pytest.mark.parametrize("step", [101, MAX_COUNT])
def test_a_step_beyond_the_end_is_ignored(step: int) -> None:
    assert finished_after_a_lie(STEPS, t=step).finish() == pytest.approx([100] * 4, abs=2)


@pytest.mark.parametrize(
    ("length", "claims"), [(STEPS, {"t": 100}), (EPOCHS, {"data": DataReport(((0, MAX_COUNT),))})], ids=["step", "rows"]
)
def test_a_run_that_a_false_report_ended_can_be_extended(length: Job, claims: dict[str, Any]) -> None:
    run = finished_after_a_lie(length, **claims)
    before = run.finish()
    assert max(before) < 30

    run.network.restart_syncer(steps=180)
    returned = [run.add(name, length, Learner.train, at=run.network.now + 1) for name in "ab"]
    after = run.finish(*returned)
    added = [learner.session.local_steps for learner in returned]  # the first to return starts a little earlier
    assert sum(added) == pytest.approx(2 * 80, abs=3)
    assert after == pytest.approx([steps + max(added) for steps in before], abs=3)
    assert run.network.rounds.clock.t == 180
