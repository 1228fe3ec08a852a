"""The outer optimizer of docs/method/extending.md, added from outside the package."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch
from decoupled_diloco.cli.commands import run_command
from decoupled_diloco.syncer.model.outer_optimizer import OUTER_OPTIMIZERS
from records import bookkeeping_at
from states import PLAN, advance, fresh, seeded, settings

PAGE = Path(__file__).parents[3] / "docs" / "method" / "extending.md"
ADAM = {"outer_optimizer": "adam", "outer_lr": 0.001, "outer_momentum": 0.9}


@pytest.fixture
def _adam(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("decoupled_diloco.syncer.model.outer_optimizer.OUTER_OPTIMIZERS", dict(OUTER_OPTIMIZERS))
    (example,) = re.findall(r"```python\n(.*?)```", PAGE.read_text("utf-8"), re.DOTALL)
    exec(compile(example, str(PAGE), "exec"), {"__name__": "example"})  # noqa: S102 the page's own code


@pytest.mark.usefixtures("_adam")
def test_the_page_s_optimizer_continues_from_a_checkpoint_with_the_same_bits(tmp_path: Path) -> None:
    state = fresh(**ADAM)
    advance(state, rounds=2)
    with seeded(tmp_path / "global") as checkpoints:
        checkpoints.save(state.snapshot(), bookkeeping_at())
        restored = checkpoints.restore(settings(**ADAM))
    assert restored is not None
    for twin in (state, restored.state):
        advance(twin, rounds=2, seed=1)
    assert restored.state.model_hash() == state.model_hash()
    for p in range(PLAN.P):
        ours, theirs = state.optimizer_state[p], restored.state.optimizer_state[p]
        assert ours.keys() == theirs.keys() == {"mean", "square"}
        assert all(ours[name].any() and torch.equal(ours[name], theirs[name]) for name in ours)


@pytest.mark.parametrize("command", [["up"], ["syncer", "--own-model"]], ids=" ".join)
def test_a_name_that_is_not_in_the_table_is_refused_before_anything_is_written(
    command: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert run_command([*command, "--outer-optimizer", "adam"]) == 2
    error = capsys.readouterr().err
    assert all(each in error for each in ("--outer-optimizer", "nesterov", "adam"))
    assert list(tmp_path.iterdir()) == []
