"""A new run that continues from a script's checkpoint."""

from __future__ import annotations

import math
import runpy
from pathlib import Path
from typing import Any

import pytest
import torch
from decoupled_diloco import Job, join
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.learner.lr_scaling import schedule_fraction
from decoupled_diloco.learner.session import Session
from decoupled_diloco.learner.state.timing import Progress
from logged import logged
from syncer_run import syncer_run
from waiting import wait_for

EXAMPLES = Path(__file__).parents[2] / "examples"


def joined(address: str | None, start: Any, name: str | None = None, **fields: Any) -> Session:
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters())
    return join(model, optimizer, address=address, optional=True, name=name, job=Job(steps=100, start=start, **fields))


@pytest.mark.parametrize("fraction", [-0.1, 1, 75, math.nan, "0.5"])
def test_a_fraction_must_leave_something_to_train(fraction: Any) -> None:
    with pytest.raises(SettingError, match="end of its job" if fraction == 1 else "from 0 to 1"):
        joined(None, fraction)


def test_many_learners_hold_the_checkpoint_s_rate_instead_of_the_peak() -> None:
    points = [schedule_fraction(Progress(step, 100, 4, start_fraction=0.75), 0.1) for step in (75, 85, 90, 100)]
    assert points == pytest.approx([0.75, 0.75, 0.8, 1])


@pytest.mark.parametrize(("first_start", "learners"), [(0.0, 4), (0.0, 1), (0.6, 4)])
@pytest.mark.parametrize("saved_at", [65, 75, 90])
def test_a_run_continues_the_schedule_of_the_run_that_saved_its_checkpoint(
    first_start: float, learners: int, saved_at: int
) -> None:
    first = [Progress(step, 100, 4, start_fraction=first_start) for step in range(saved_at, 101)]
    for before in first:
        after = Progress(before.step, 100, learners, start_fraction=first[0].fraction, start_delay=first[0].delay)
        assert schedule_fraction(after, 0.1) == pytest.approx(schedule_fraction(before, 0.1))


@pytest.mark.slow
@pytest.mark.parametrize("length", [{}, {"epochs": 1, "dataset_size": 400}])
def test_the_start_survives_a_restart_and_a_later_checkpoint_is_reported(tmp_path: Path, length: Any) -> None:
    with logged(tmp_path) as events, syncer_run(tmp_path, open_length=True, fragments=2, overlap=1) as run:
        with joined(run.address, {"fraction": 0.5, "delay": 0.25}, name="a", **length) as session:
            assert session.progress.fraction == 0.5
        run.stop()
        run.start(open_length=True)
        with joined(run.address, 0.9, name="b", **length) as session:
            assert session.progress.step == session.adapter.settings.start_step == 50
            assert session.progress.start_fraction == (0.5 if length else 0)
            assert session.progress.start_delay == (0.25 if length else 0)
        wait_for(lambda: events("checkpoint_ahead"), "the syncer warns")
        assert [each["learner"] for each in events("checkpoint_ahead")] == ["b"]


@pytest.mark.slow
def test_the_example_trains_only_the_rest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def train() -> Any:
        return runpy.run_path(str(EXAMPLES / "resume.py"))["session"].local_steps

    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(EXAMPLES)
    assert [train(), train()] == [400, 100], "its last checkpoint is of step 300"
    with syncer_run(tmp_path, steps=400) as run:
        monkeypatch.setenv("DILOCO_BROKER", run.address)
        assert train() == 100
