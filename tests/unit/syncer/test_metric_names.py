"""The limit on metric names, against a key that invents learners."""

from __future__ import annotations

import pytest
from decoupled_diloco.common.net.messages import MAX_METRIC_NAMES, Metrics
from decoupled_diloco.common.run.history import HistoryRecorder
from decoupled_diloco.common.run.metrics import LearnerMetrics, RunMetrics, newest_logged
from decoupled_diloco.monitor.dashboard.view import history_view
from decoupled_diloco.syncer.status.logged_metrics import LoggedMetrics


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("key", "honest"), [("a", "z"), ("site-a", "site-z-host")])
def test_one_key_cannot_displace_the_metrics_of_another(key: str, honest: str, restarts: bool) -> None:
    table, history, run = LoggedMetrics(), HistoryRecorder(), RunMetrics(run="r", state="running")
    invented = [f"{key}-{number}" for number in range(200)]

    def send(learner: str, *names: str) -> set[str]:
        message = Metrics(run="r", name=learner, incarnation=1, values=tuple((name, 5, 0.1) for name in names))
        return set(table.accept(message, 100, 0.0))

    def rows() -> list[LearnerMetrics]:
        return [LearnerMetrics(name=name, state="live", logged=table.of(name)) for name in (*invented, honest)]

    for learner in invented:
        send(learner, *(f"0/{learner}/{number}" for number in range(MAX_METRIC_NAMES)))
    records = history.update(1.0, run, rows())
    if restarts:
        saved, table = table.of_run(), LoggedMetrics()
        table.restore(saved)
    assert send(honest, "eval_loss", "lr") == {"eval_loss", "lr"}
    records += history.update(10.0, run, rows())
    status = newest_logged(rows())
    for shown in (table.of_run(), status, history_view(records, status)["logged"]):
        assert {"eval_loss", "lr"} <= set(shown)
        assert len(shown) <= MAX_METRIC_NAMES
