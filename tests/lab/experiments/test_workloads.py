"""The tasks of the workload suites."""

from __future__ import annotations

import copy
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.recipes.text_task import TextTask
from diloco_lab.experiments import workloads
from diloco_lab.experiments.catalogue import suite
from diloco_lab.experiments.runner import train_one
from diloco_lab.experiments.workloads import EXPERTS, TEXT, Experts, MixtureOfExperts, PostTraining
from diloco_lab.simulator.settings import batch_tokens
from facts import raises_with
from torch.nn.functional import silu

TINY = replace(TEXT, layers=1, sequence_length=32)


def test_a_token_gets_the_weighted_output_of_its_two_best_experts() -> None:
    layer, x = Experts(8), torch.randn(8)
    best, chosen = layer.router(x).topk(2)
    gate, up = layer.gate.weight.chunk(EXPERTS), layer.up.weight.chunk(EXPERTS)
    down = layer.down.weight.chunk(EXPERTS, dim=1)
    outputs = torch.stack([down[n] @ (silu(gate[n] @ x) * (up[n] @ x)) for n in chosen.tolist()])
    torch.testing.assert_close(layer(x[None, None])[0, 0], best.softmax(0) @ outputs)
    assert layer.shares[chosen].tolist() == [0.5, 0.5]


def test_the_balancing_loss_trains_the_router_but_is_not_reported() -> None:
    task = MixtureOfExperts(TINY)
    model, batch = task.model(0), next(task.batches(0, "a", 1))
    loss = task.loss(model, batch)
    torch.autograd.backward(loss)
    assert loss == TextTask.loss(task, model, batch)
    gradient = model.get_parameter("blocks.0.mlp.router.weight").grad  # a new model's head passes on no other gradient
    assert gradient is not None
    assert gradient.any()


def test_post_training_fine_tunes_a_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workloads, "FINE_TUNING_STEPS", 10)
    task = PostTraining(TINY)
    model = task.model(0)
    before = copy.deepcopy(model.state_dict())
    assert task.evaluate(model, "B", "full", 0) < task.metrics(model, 0)["untuned_loss"] - 0.5
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)


def test_post_training_rejects_a_corpus_without_docstrings(tmp_path: Path) -> None:
    (tmp_path / "prose.txt").write_text("No functions here. " * 200)
    task = PostTraining(TINY, tmp_path)
    with raises_with(SettingError, "docstrings", "--data"):
        task.evaluate(task.model(0), "B", "full", 0)


def test_a_result_includes_the_metrics_of_its_workload() -> None:
    cell = replace(suite("mixture-of-experts").cells[0], task=TINY, steps=4)
    reported = train_one(cell, 1, None, compiled=False)
    assert reported["tokens"] == 4 * batch_tokens(TINY)
    assert reported["cell"] == cell.identity
    assert reported["lowest_load"] < 1 < reported["highest_load"]


def test_a_single_pass_gives_each_window_to_one_learner_and_then_fails(tmp_path: Path) -> None:
    (tmp_path / "text").write_bytes(bytes(range(220)))  # the first 198 are for training
    task = workloads.SinglePass(replace(TINY, sequence_length=8, batch_sequences=2), tmp_path / "text")
    learners = [task.batches(0, "a", 1), task.batches(0, "b", 1), task.batches(0, "a", 2)]
    targets = torch.cat([next(batches)[1] for batches in 4 * learners]).flatten().tolist()
    assert targets != sorted(targets) == list(range(1, 193))
    with raises_with(SettingError, "198 bytes", "--data"):
        next(learners[0])
