"""Results of a run."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.config import ENDLESS_STEPS, RunSettings
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.run.folder import RunFolder, Setup
from decoupled_diloco.common.run.metrics import RunMetrics
from decoupled_diloco.launcher.final_report import export_model, show_outcome
from decoupled_diloco.monitor.console_without_markup import PlainConsole
from decoupled_diloco.monitor.read_status import RunStatus


def test_an_export_is_not_named_as_a_file_for_torch_load(tmp_path: Path) -> None:
    folder = RunFolder.create(tmp_path / "it", Setup(settings=RunSettings(run="it"), task=None))
    with pytest.raises(SettingError, match=r"model\.pt.* use the \.safetensors extension"):
        export_model(folder, tmp_path / "model.pt")


@pytest.mark.parametrize(
    ("start_step", "changes", "work"),
    [
        (0, {"passes": 2.0}, "1,000 steps (2.0 passes over the data)"),
        (900, {"passes": 2.0}, "from step 900 to 1,000"),
        (0, {"step": 523, "ended_early": "stopped"}, "523 of 1,000 steps"),
        (0, {"step": 523, "ended_early": "stopped", "steps_total": ENDLESS_STEPS}, "523 steps"),
    ],
)
def test_the_outcome_states_the_work_of_this_run(
    tmp_path: Path, start_step: int, changes: dict[str, Any], work: str
) -> None:
    settings = RunSettings(run="it", steps=1000, start_step=start_step)
    folder = RunFolder.create(tmp_path / "it", Setup(settings=settings, task=None))
    values = {"step": 1000, "steps_total": 1000, "seconds": 30.0, "forgotten_learners": 50} | changes
    output = io.StringIO()
    show_outcome(RunStatus(metrics=RunMetrics(run="it", state="finished", **values)), folder, PlainConsole(file=output))
    assert output.getvalue().splitlines()[0] == f"trained {work} in 30 s, with 50 learners"
