"""--inner-optimizer muon."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from comparison_cells import OURS, THEIRS
from decoupled_diloco.cli.commands import group, run_command
from decoupled_diloco.common.config import TaskSettings
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.recipes.task import WARM_UP_STEPS, Task
from decoupled_diloco.recipes.text_task import TextTask
from diloco_lab.cli.commands import group as lab
from diloco_lab.experiments.methods import train
from diloco_lab.experiments.suite_types import Suite
from facts import assert_mentions, raises_with
from old_torch import needs_muon

SETTINGS = TaskSettings(layers=1, width=32, sequence_length=8, batch_sequences=2, inner_optimizer="muon", inner_lr=0.01)
TASK = TextTask(SETTINGS, Path(__file__))


@needs_muon
def test_muon_steps_the_hidden_matrices_and_adamw_the_rest_on_one_schedule() -> None:
    model = TASK.model(0)
    muon, adamw = optimizers = TASK.optimizers(model)
    TASK.inner_step(model, optimizers, next(TASK.batches(0, "a", 1)), fraction=0.5, local_step=WARM_UP_STEPS)
    assert (type(muon), type(adamw)) == (torch.optim.Muon, torch.optim.AdamW)
    hidden = {name.split(".")[-2] for name, p in model.named_parameters() if p in muon.state}
    assert hidden == {"query", "key", "value", "out", "gate", "up", "down"}
    assert all((p in muon.state) != (p in adamw.state) for p in model.parameters())
    groups = [(group["lr"], group["weight_decay"]) for each in optimizers for group in each.param_groups]
    assert groups == [(0.005, 0.1), (0.025, 0.0)]


@needs_muon
def test_every_method_of_a_comparison_trains_with_muon() -> None:
    cells = (OURS, THEIRS, replace(THEIRS, name="lone", method="lone"), replace(OURS, name="all", method="synchronous"))
    adamw = Suite(name="methods", asks="", cells=tuple(replace(cell, steps=8) for cell in cells))
    muon = adamw.with_inner_optimizer("muon")
    assert muon.name == "methods-muon"
    for before, after in zip(adamw.cells, muon.cells, strict=True):
        assert after.identity != before.identity
        assert train(before, 0, TASK.path).val_b != train(after, 0, TASK.path).val_b < 5.5


@needs_muon
def test_a_task_without_hidden_matrices_refuses_muon() -> None:
    class Plain(TextTask):
        hidden_matrices = Task.hidden_matrices

    with raises_with(SettingError, "text", "--inner-optimizer muon"):
        Plain(SETTINGS).optimizers(TASK.model(0))


@pytest.mark.parametrize("command", ["up --dir run", "simulate run", "compare --out run"])
def test_pytorch_without_muon_is_one_error_before_anything_is_written(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delattr(torch.optim, "Muon", raising=False)
    monkeypatch.chdir(tmp_path)
    program = group if command.startswith("up") else lab
    assert run_command([*command.split(), "--inner-optimizer", "muon", "--data", __file__], program) == 2
    (error,) = capsys.readouterr().err.splitlines()
    assert_mentions(error, "--inner-optimizer muon", "PyTorch 2.9")
    assert not any(tmp_path.iterdir())
