"""The pretraining job, its command, and the results that the documentation quotes."""

from __future__ import annotations

import copy
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from diloco_lab.cli.commands import run_command
from diloco_lab.experiments.jobs import JOBS
from diloco_lab.experiments.pretraining import OPTIMIZERS, speedup, summarize, trials
from diloco_lab.experiments.pretraining_recipe import MuonWithAdamW, Transformer
from diloco_lab.experiments.same_job import Result, Trial, read_results, train
from torch.nn.utils import parameters_to_vector

ROOT = Path(__file__).parents[3]
PUBLISHED = ROOT / "docs" / "results" / "pretraining.jsonl"


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_learners_divide_the_pretraining_job_and_learn(name: str) -> None:
    result = train(replace(JOBS[name], steps=40, batch_size=8), Trial(name, "default", 2, 1))
    assert (result.steps, result.rows) == pytest.approx((40, 0.5), rel=0.06)
    assert result.loss < 3.3, "an untrained model has 5.0"


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="needs PyTorch 2.9")
def test_the_recipe_s_muon_matches_that_of_pytorch() -> None:
    torch.manual_seed(0)
    ours = Transformer(32)
    theirs = copy.deepcopy(ours)
    initial = parameters_to_vector(ours.blocks.parameters())
    optimizer = MuonWithAdamW(list(ours.parameters()))
    optimizer.param_groups[0]["lr"] = 0.02
    reference: Any = torch.optim.Muon(theirs.blocks.parameters(), lr=0.02, weight_decay=0.05)
    for _ in range(3):
        for own, other in zip(ours.parameters(), theirs.parameters(), strict=True):
            own.grad = torch.randn_like(own)
            other.grad = own.grad.clone()
        optimizer.step()
        reference.step()
    actual, expected = (parameters_to_vector(model.blocks.parameters()) - initial for model in (ours, theirs))
    assert (actual - expected).norm() < 0.05 * expected.norm()


@pytest.mark.parametrize(("loss", "expected"), [(3.0, 1), (2.5, 2), (2.0, 4), (1.5, 4)])
def test_the_speedup_is_relative_to_the_best_control_and_is_not_extrapolated(loss: float, expected: float) -> None:
    results = {
        Trial("job", "alone", 1, 1): Result(2.0, 100, 1.0),
        Trial("job", "control", 4, 1, 16): Result(3.5, 100, 0.25),
        Trial("job", "control", 4, 1, 32): Result(3.0, 50, 0.25),
        Trial("job", "default", 4, 1): Result(loss, 100, 0.25),
    }
    rows = summarize(results, "job")
    assert speedup(rows[-1], rows) == pytest.approx(expected)


def test_the_command_rebuilds_the_published_table(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    assert set(trials((31, 32, 33))) <= read_results(PUBLISHED).keys()
    (tmp_path / PUBLISHED.name).write_bytes(PUBLISHED.read_bytes())
    assert run_command(["pretraining", "--out", str(tmp_path)]) == 0
    table = capfd.readouterr().out
    assert "| Muon | defaults | 8 | 3 |" in table
    assert table in (ROOT / "docs" / "method" / "results.md").read_text("utf-8")
    assert (tmp_path / "pretraining.png").stat().st_size


def test_the_readme_quotes_the_gap_of_eight_learners() -> None:
    published = read_results(PUBLISHED)
    results = {trial: published[trial] for trial in trials((31, 32, 33))}
    gaps = [max(row.excess for row in summarize(results, name) if row.method == "default") for name in OPTIMIZERS]
    assert f"{min(gaps):.0%} to {max(gaps):.0%}" in (ROOT / "README.md").read_text("utf-8")
