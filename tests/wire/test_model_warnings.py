"""Warnings about the model, from real sessions through a real broker to everything that shows a run."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from decoupled_diloco import DataOptions, Refused, join
from decoupled_diloco.common.run.folder import RunFolder, Setup
from decoupled_diloco.launcher.embedded_redis import EmbeddedRedis
from decoupled_diloco.launcher.final_report import show_report
from decoupled_diloco.monitor.read_status import RunSource
from facts import assert_mentions, raises_with
from syncer_run import syncer_run
from torch import nn
from waiting import wait_for


def test_warnings_outlast_their_learners_and_the_syncer(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    redis, folder = EmbeddedRedis(tmp_path / "redis"), RunFolder(tmp_path)
    redis.start()
    try:
        with syncer_run(tmp_path, redis.url, fragments=2, overlap=1) as run:
            for name in ("near", "far"):
                with join(nn.Linear(4, 4), None, address=run.address, name=name) as session:
                    for step in range(10):
                        session.step(tokens=0, batch=torch.arange(20) + 20 * step)
            source = RunSource("run", redis.url)
            wait_for(lambda: len(source.read().metrics.warnings) == 2, "Redis has the warnings")
            run.stop()
            run.start()
            assert run.core
            run.stop()
            alerts = [alert.message for alert in source.read().alerts]
    finally:
        redis.stop()
    warnings = folder.summary()["warnings"]
    assert warnings.keys() == {"no_tokens", "rows_repeated"}
    assert warnings["no_tokens"].startswith("far, near: ")
    assert_mentions(warnings["rows_repeated"], "50%", "data_seed")
    assert folder.summary()["distinct_rows"] == 0.5
    folder.write_setup(Setup(settings=run.settings, task=None))
    capsys.readouterr()
    show_report(RunSource.of_summary(folder), None)
    for shown in (alerts, capsys.readouterr().out, (tmp_path / "report.html").read_text("utf-8")):
        assert all(message in shown for message in warnings.values())


def test_a_learner_with_other_labels_is_refused_unless_its_data_is_private(tmp_path: Path) -> None:
    def rows(shift: int) -> list[dict[str, int]]:
        return [{"x": row, "label": (row + shift) % 3} for row in range(100)]

    def train() -> None:
        with join(nn.Linear(4, 4), None, address=run.address, name="b") as second:
            second.sampler(rows(1))
            wait_for(lambda: not second.step(1), "the learner is refused")

    with syncer_run(tmp_path, fragments=2, overlap=1) as run:
        with join(nn.Linear(4, 4), None, address=run.address, name="a") as first:
            first.sampler(rows(0))
            wait_for(lambda: not first._link.mailbox.metrics.has_values, "the syncer has the first sample")
            with raises_with(Refused, "label", "seed", "--private-data"):
                train()
            with join(nn.Linear(4, 4), None, address=run.address, name="c", data=DataOptions(private=True)) as private:
                private.sampler(rows(1))
                private.step(1, batch=torch.ones(1))
                mailbox = private._link.mailbox
                assert (mailbox.metrics.count, mailbox.row_tally.counts) == (0, ())
        run.stop()
    assert_mentions(RunFolder(tmp_path).summary()["warnings"]["rows_differ"], "without b")
