"""The task of docs/method/extending.md: added to the table, it is trained, evaluated, replayed and compared."""

from __future__ import annotations

import json
import re
import textwrap
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.config import RunSettings, TaskSettings
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.run.folder import RunFolder, Setup
from decoupled_diloco.launcher.final_report import evaluate_final_model, sample_text
from decoupled_diloco.recipes.catalogue import ENTRY_POINTS, TASKS, make_task
from decoupled_diloco.recipes.evaluator import Evaluator
from diloco_lab.experiments.methods import METHODS, Cell, train
from diloco_lab.simulator.replay import replay
from diloco_lab.simulator.settings import ClusterPlan, FailureModel
from diloco_lab.simulator.tape_reader import read_tape
from diloco_lab.simulator.virtual_run import run
from facts import raises_with
from safetensors.torch import save_file

PAGE = Path(__file__).parents[3] / "docs" / "method" / "extending.md"
EXAMPLE = textwrap.dedent(re.findall(r"^ {8}import .*?(?=^\S)", PAGE.read_text("utf-8"), re.MULTILINE | re.DOTALL)[0])
SETTINGS = TaskSettings(task="parabola", sequence_length=1, batch_sequences=32, inner_lr=0.1)


@pytest.fixture(autouse=True)
def parabola(monkeypatch: pytest.MonkeyPatch) -> None:
    names: dict[str, Any] = {}
    exec(EXAMPLE, names)  # noqa: S102 the page's own code
    monkeypatch.setitem(TASKS, "parabola", names["Parabola"])


def test_a_run_trains_it_and_its_tape_is_replayed(tmp_path: Path) -> None:
    settings = RunSettings(steps=96, sync_every=4, fragments=4)
    result = run(ClusterPlan(learners=2), settings, SETTINGS, FailureModel(), tape=tmp_path)
    assert result["val_loss_last"] < 0.01 < result["val_loss_first"]
    assert replay(read_tape(tmp_path), None).model_hash == result["model_hash"]


@pytest.mark.parametrize("method", METHODS)
def test_every_method_of_the_comparisons_trains_it(method: Any) -> None:
    cell = Cell(name="it", method=method, steps=96, task=SETTINGS, settings={"sync_every": 4, "fragments": 4})
    assert train(cell, 0).val_b < 0.01, "a constant has 0.09"


def test_a_finished_run_of_it_is_evaluated_and_has_no_sample(tmp_path: Path) -> None:
    setup = Setup(settings=RunSettings(), task=SETTINGS, data_hash=make_task(SETTINGS).data.sha256)
    folder, task = RunFolder.create(tmp_path / "it", setup), make_task(SETTINGS)
    assert folder.setup() == setup
    save_file(task.model(setup.settings.seed).state_dict(), folder.model)
    (folder.path / "summary.json").write_text(json.dumps({"state": "finished", "t": 5}))
    evaluate_final_model(folder, None)
    assert [(row["t"], row["part"], row["val_loss"] > 0) for row in folder.evaluations()] == [
        (5, "B", True),
        (5, "A", True),
        (5, "B", True),
    ]
    Evaluator(folder.path, task, task.model(0), 0).write_data_facts()
    facts = json.loads((folder.path / "text.json").read_text())
    assert (facts["sha256"], facts["baselines"]) == (setup.data_hash, {"A": {}, "B": {}})
    with raises_with(SettingError, "parabola", "diloco export"):
        sample_text(folder, "", 5)


def test_a_task_that_this_version_lacks_is_named() -> None:
    with raises_with(SettingError, "hyperbola", "text", "parabola"):
        make_task(TaskSettings(task="hyperbola"))


def test_an_installed_package_brings_its_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    facts = tmp_path / "curves-1.0.dist-info"
    facts.mkdir()
    (facts / "METADATA").write_text("Metadata-Version: 2.1\nName: curves\nVersion: 1.0\n")
    (facts / "entry_points.txt").write_text(f"[{ENTRY_POINTS}]\nline = own_curves:Line\nbroken = own_broken:Line\n")
    (tmp_path / "own_curves.py").write_text(EXAMPLE.replace("Parabola", "Line"))
    (tmp_path / "own_broken.py").write_text("import a_module_that_is_missing\n")
    monkeypatch.syspath_prepend(tmp_path)
    assert make_task(TaskSettings(task="line")).data.source == "a parabola"
    with raises_with(SettingError, "broken", "own_broken:Line", "ModuleNotFoundError"):
        make_task(TaskSettings(task="broken"))
    assert 'own_broken.py", line 1' in capsys.readouterr().err


def test_the_settings_of_an_added_task_survive_a_round_trip() -> None:
    assert TaskSettings.from_map(SETTINGS.to_map()) == SETTINGS
