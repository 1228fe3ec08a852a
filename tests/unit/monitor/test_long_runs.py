"""The displays of a long run keep what matters when they shorten a list."""

from __future__ import annotations

import pytest
from decoupled_diloco.common.run.metrics import LearnerMetrics, RunMetrics
from decoupled_diloco.monitor.checkpoints import checkpoint_table
from decoupled_diloco.monitor.dashboard.view import MAX_TIMELINES, history_view
from decoupled_diloco.monitor.learner_rows import shown_learners
from decoupled_diloco.monitor.read_status import RunStatus
from decoupled_diloco.syncer.storage.catalog import KeptModel


def test_live_and_requested_learners_and_outliers_keep_their_rows() -> None:
    kept = [
        *(LearnerMetrics(name=f"live-{number}", state="live") for number in range(20)),
        LearnerMetrics(name="own", state="lost"),
        LearnerMetrics(name="outlier", state="left", outlier_reason="its loss is too high"),
    ]
    visitors = [LearnerMetrics(name=f"spot-{step}", state="left", loss_step=step) for step in range(30)]
    status = RunStatus(metrics=RunMetrics(run="it", state="running"), learners=kept + visitors, requested=["own"])
    *named, rest = shown_learners(status)
    assert named == kept + visitors[-5:]
    assert rest.name == "25 more"


def test_former_learners_do_not_displace_the_timeline_of_a_live_one() -> None:
    changes = [("steady", "training"), *((f"spot-{number}", "left") for number in range(MAX_TIMELINES))]
    records = [
        {"kind": "state", "at": at, "seconds": at, "learner": name, "state": state}
        for at, (name, state) in enumerate(changes)
    ]
    assert history_view(records)["states"].keys() == dict(changes).keys() - {"spot-0"}


@pytest.mark.parametrize("count", [2, 7, 10, 40])
def test_the_checkpoint_table_keeps_the_oldest_the_best_and_the_newest(count: int) -> None:
    models = [KeptModel(step=step, versions=(step,), checkpoint=None, is_best=step == 1) for step in range(count)]
    table = checkpoint_table(models)
    assert table.row_count == min(count, 11)
    assert {"0", "1", str(count - 1)} <= set(table.columns[0].cells)
    assert bool(table.caption) == (table.row_count < count)
