"""What DilocoCallback tells the run about the meaning of its Trainer's losses."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
from decoupled_diloco import attach
from decoupled_diloco.common.run.folder import RunFolder
from syncer_run import syncer_run

pytestmark = [pytest.mark.extras, pytest.mark.filterwarnings("default")]


class PolicyTrainer(transformers.Trainer):  # type: ignore[misc]
    reward_funcs = (len,)

    def compute_loss(self, *args: Any, **kwargs: Any) -> Any:
        return super().compute_loss(*args, **kwargs)


@pytest.mark.parametrize(
    ("trainer", "should_fall", "metric"),
    [(transformers.Trainer, True, "eval_loss"), (PolicyTrainer, False, "eval_objective")],
)
def test_only_a_known_loss_is_judged(tmp_path: Path, trainer: Any, should_fall: bool, metric: str) -> None:
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=8, n_embd=8, n_layer=1, n_head=1))
    rows = [{"input_ids": [1, 2, 3], "labels": [1, 2, 3]}] * 8
    arguments = transformers.TrainingArguments(
        str(tmp_path / "out"), max_steps=6, eval_strategy="steps", eval_steps=2, report_to="none", use_cpu=True
    )
    with syncer_run(tmp_path, steps=6) as run:
        made = trainer(model, arguments, train_dataset=rows, eval_dataset=rows)
        attach(made, run.address)
        made.train()
    summary = RunFolder(tmp_path).summary()
    assert (summary["loss_should_fall"], list(summary["logged"])) == (should_fall, [metric])


class Constant(torch.nn.Module):
    """Has a loss of 3, except that it is NaN for a row whose label is masked."""

    def __init__(self) -> None:
        super().__init__()
        self.weights = torch.nn.ParameterList(torch.zeros(4) for _ in range(3))

    def forward(self, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": 0 * torch.stack(list(self.weights)).sum() + (math.nan if labels.min() < 0 else 3)}


@pytest.mark.parametrize("masked_rows", [0, 1])
def test_the_run_gets_the_loss_although_the_trainer_logs_none(tmp_path: Path, masked_rows: int) -> None:
    rows = [{"labels": -100}] * masked_rows + [{"labels": 0}] * (40 - masked_rows)
    sizes = {"max_steps": 20, "per_device_train_batch_size": 1, "gradient_accumulation_steps": 2}
    arguments = transformers.TrainingArguments(str(tmp_path / "out"), report_to="none", use_cpu=True, **sizes)
    with syncer_run(tmp_path, steps=20) as run:
        trainer = transformers.Trainer(Constant(), arguments, train_dataset=rows)
        attach(trainer, run.address)
        trainer.train()
    (learner,) = RunFolder(tmp_path).summary()["learners"]
    assert learner["loss"] == pytest.approx(3, abs=0.16 * masked_rows)
