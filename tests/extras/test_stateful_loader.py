"""Session.sampler() in torchdata's loader, which saves and restores its own position."""

from __future__ import annotations

import sys
from itertools import islice
from pathlib import Path

import pytest
import steps_script
from decoupled_diloco import join
from run import Process
from steps_script import ROWS, trained
from torch import nn

pytestmark = [pytest.mark.extras, pytest.mark.timeout(600), pytest.mark.filterwarnings("default")]


def test_a_restored_position_skips_no_leased_rows(tmp_path: Path) -> None:
    command = [sys.executable, steps_script.__file__, "stateful"]
    slow = {"SECONDS_PER_BATCH": "0.1"}  # so that the killed learner returns before the end
    with Process(tmp_path, "up", "--no-dashboard", "--learners=2", "--", *command, environment=slow) as up:
        assert up.wait(500) == 0, up.output[-3000:]
    assert len((tmp_path / "rows-learner-2-0.txt").read_text().splitlines()) > 40
    rows = trained(tmp_path)
    assert set(rows) == set(range(ROWS))
    assert len(rows) <= 1.05 * ROWS


def test_without_a_run_the_position_is_restored(monkeypatch: pytest.MonkeyPatch) -> None:
    from torchdata.stateful_dataloader import StatefulDataLoader

    monkeypatch.delenv("DILOCO_BROKER", raising=False)
    with join(nn.Linear(1, 1), None, optional=True) as session:
        first, second = (StatefulDataLoader(range(40), 4, sampler=session.sampler(range(40))) for _ in range(2))
        before = list(islice(first, 3))
        second.load_state_dict(first.state_dict())
        assert sorted(row for batch in (*before, *second) for row in batch.tolist()) == list(range(40))
