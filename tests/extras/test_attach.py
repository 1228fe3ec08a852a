"""Trainers that join without a change to their code, and attach(), which does that explicitly."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
import transformers
from adapted import Model, Module, batches, rows
from decoupled_diloco import DataOptions, SettingError, attach
from decoupled_diloco.adapters.huggingface import DilocoCallback
from decoupled_diloco.learner.data.loaders import PREFETCHED_BATCHES
from facts import assert_mentions, raises_with
from run import START_SECONDS, Process
from safetensors.torch import load_file
from syncer_run import syncer_run
from transport import free_port
from waiting import wait_for

pytestmark = [pytest.mark.extras, pytest.mark.filterwarnings("default"), pytest.mark.timeout(900)]


def up(folder: Path, *arguments: str) -> Process:
    options = ["--run", "it", "--device", "cpu", "--no-dashboard", "--broker-port", str(free_port())]
    return Process(folder, "up", *options, *arguments)


@pytest.mark.smoke
def test_the_unchanged_trl_command_trains_on_two_learners(tmp_path: Path) -> None:
    words = ["red", "green", "blue", "black"]
    texts = [{"text": f"the {words[row % 4]} door opens at {row % 4}"} for row in range(192)]
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "train.jsonl").write_text("\n".join(map(json.dumps, texts)))
    command = """sft --model_name_or_path distilbert/distilgpt2 --dataset_name data --output_dir out --use_peft
        --num_train_epochs 1 --per_device_train_batch_size 4 --learning_rate 2e-3 --use_cpu --bf16 false"""
    with up(tmp_path, "--", str(Path(sys.executable).with_name("trl")), *command.split()) as run:
        assert run.wait(5 * START_SECONDS) == 0, run.output
    logs = (tmp_path / "runs/it/logs").glob("learner-*.jsonl")
    assert [log.read_text().count("trainer_attached") for log in logs] == [1, 1]
    assert "the Trainer's output is in out\n" in run.output
    folders = ("out", "_diloco/learner-2/out")
    first, second = (load_file(tmp_path / folder / "adapter_model.safetensors") for folder in folders)
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    assert all(tensor.any() for tensor in first.values()), "LoRA's B matrices start at zero"
    summary = json.loads((tmp_path / "runs" / "it" / "summary.json").read_text())
    assert 1 <= summary["passes_total"] < 1.4, "the faster learner takes two thirds of the steps"
    assert 1 <= summary["passes"] < summary["passes_total"] + 0.5 < 2, "separate copies would make two passes"


SITES = """
import os, time, torch
copy = int(os.environ["DILOCO_COPY"])

def forward(model, x):
    time.sleep(0.05)
    return {"loss": model.head(model.body(x)).square().mean()}

def build(model):
    model.body, model.head = torch.nn.Linear(4, 4), torch.nn.Linear(4, copy)
    return model

rows = [{"x": x} for x in torch.randn(100 * copy, 4)]
if copy == 1:
    import lightning

    class Model(lightning.LightningModule):
        def training_step(self, batch, _):
            return forward(self, **batch)
        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    model, trainer = build(Model()), lightning.Trainer(max_epochs=1, logger=False, accelerator="cpu")
    trainer.fit(model, torch.utils.data.DataLoader(rows, batch_size=8, shuffle=True, num_workers=1))
else:
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Module):
        forward = forward

    model, arguments = build(Model()), TrainingArguments("out", num_train_epochs=1, use_cpu=True)
    Trainer(model, arguments, eval_dataset=rows[:8]).evaluate()
    Trainer(model, arguments, train_dataset=rows).train()
print("final", model.body.weight.sum().item())
if copy == 2:
    Trainer(model, arguments, train_dataset=rows).train()
"""


def test_options_reach_both_trainers_through_a_shell_and_a_second_training_fails(tmp_path: Path) -> None:
    (tmp_path / "sites.py").write_text(SITES)
    options = ["--private-data", "--local", "head.*", "--", "sh", "-c", f"{sys.executable} sites.py"]
    with up(tmp_path, *options) as run:
        assert run.wait(3 * START_SECONDS) != 0, run.output
    first, second = re.findall(r"final (\S+)$", run.output, re.MULTILINE)
    assert first == second
    assert json.loads((tmp_path / "runs" / "it" / "summary.json").read_text())["steps"] == 200 // 8
    assert_mentions(run.error_message, "learner-2", "one call to train()")


def trainer_of(folder: Path, kind: Any = transformers.Trainer, **options: Any) -> Any:
    arguments = transformers.TrainingArguments(str(folder / "out"), max_steps=6, use_cpu=True, disable_tqdm=True)
    model = Model()
    model.head.weight = torch.nn.Parameter(model.head.weight.detach().clone())  # the Trainer cannot save tied weights
    return kind(model, arguments, train_dataset=rows(0, 64), **options)


def test_without_a_run_the_trainers_train_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delenv("DILOCO_BROKER", raising=False)
    first = trainer_of(tmp_path)
    second = lightning.Trainer(max_steps=6, logger=False, enable_checkpointing=False, accelerator="cpu")
    assert attach(first, data=DataOptions(private=True)) is attach(second) is None
    second.fit(Module(Model(), None), batches(None))
    assert first.train().global_step == second.global_step == 6
    assert capsys.readouterr().err.count("training_alone") == 2


def test_mistakes_name_the_remedy(tmp_path: Path) -> None:
    with raises_with(SettingError, "attach(trainer)"):
        trainer_of(tmp_path, callbacks=[DilocoCallback("tcp://127.0.0.1:9")]).train()
    with raises_with(SettingError, "join_epochs()", "join()"):
        attach(Model())
    with raises_with(SettingError, "did you mean tensors?"):
        attach(trainer_of(tmp_path), tensor=None)
    with raises_with(SettingError, "DataOptions(private=...)"):
        DilocoCallback(private=True)


@pytest.mark.parametrize(
    ("module", "max_steps", "shares_job"),
    [("axolotl.core.training_args", 16, True), ("axolotl.core.training_args", 6, False), ("my_script", 16, False)],
)
def test_only_steps_that_axolotl_has_derived_from_epochs_are_shared(
    tmp_path: Path, module: str, max_steps: int, shares_job: bool
) -> None:
    kind = type("Arguments", (transformers.TrainingArguments,), {"__module__": module})
    arguments = kind(str(tmp_path), max_steps=max_steps, num_train_epochs=2, save_strategy="no", use_cpu=True)
    trainer = transformers.Trainer(Model(), arguments, train_dataset=rows(0, 64))
    # If the learners can divide its batch, they share a short job in steps too.
    with syncer_run(tmp_path, open_length=True, divide="steps") as run:
        callback = attach(trainer, run.address)
        assert trainer.train().global_step == max_steps
    assert callback.session.adapter.shares_job == shares_job


def test_a_loader_that_shares_rows_does_not_read_far_ahead(tmp_path: Path) -> None:
    class Observer(transformers.TrainerCallback):  # type: ignore[misc]
        def on_step_end(self, *_: Any, train_dataloader: Any, **__: Any) -> None:
            factors.add(train_dataloader.prefetch_factor)

    factors: set[int] = set()
    options = {"dataloader_num_workers": 1, "dataloader_prefetch_factor": 256, "save_strategy": "no", "use_cpu": True}
    arguments = transformers.TrainingArguments(str(tmp_path), num_train_epochs=1, **options)
    trainer = transformers.Trainer(Model(), arguments, train_dataset=rows(0, 64), callbacks=[Observer()])
    with syncer_run(tmp_path, open_length=True) as run:
        attach(trainer, run.address)
        assert trainer.train().global_step == 8
    assert factors == {PREFETCHED_BATCHES}


class TrainerWithLossWeights(transformers.Trainer):  # type: ignore[misc]
    """Its loss has a layer and holds the model, as in sentence-transformers."""

    def create_optimizer(self, *_: Any) -> Any:
        self.loss = torch.nn.ModuleDict({"model": self.model, "classifier": torch.nn.Linear(1, 1)})
        self.optimizer = torch.optim.SGD([each for each in self.loss.parameters() if each.requires_grad], lr=0.01)
        return self.optimizer

    def compute_loss(self, model: Any, inputs: Any, **_: Any) -> Any:
        return self.loss["classifier"](model(**inputs)["loss"].view(1)).square().sum()


def test_weights_outside_the_model_are_part_of_the_run(tmp_path: Path) -> None:
    trainer = trainer_of(tmp_path, TrainerWithLossWeights)
    with syncer_run(tmp_path, steps=6) as run:
        attach(trainer, run.address)
        trainer.train()
        wait_for((tmp_path / "model.safetensors").exists, "the final model is written")
    expected = trainer.model.state_dict() | trainer.loss["classifier"].state_dict(prefix="trainer.loss.classifier.")
    torch.testing.assert_close(load_file(tmp_path / "model.safetensors"), dict(expected), rtol=0, atol=0)


class TrainerWithLocalHub(transformers.Trainer):  # type: ignore[misc]
    def push_to_hub(self) -> None:
        Path(self.args.output_dir, "pushed").touch()


@pytest.mark.parametrize(("copy", "pushes"), [("1", True), ("2", False), ("", True)])
def test_only_the_first_copy_pushes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, copy: str, pushes: bool) -> None:
    monkeypatch.setenv("DILOCO_COPY", copy)
    trainer = trainer_of(tmp_path, TrainerWithLocalHub)
    with syncer_run(tmp_path, steps=6) as run:
        attach(trainer, run.address)
        trainer.train()
    trainer.push_to_hub()
    assert Path(trainer.args.output_dir, "pushed").exists() == pushes


def test_an_old_lightning_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lightning, "__version__", "1.9.5")
    with raises_with(SettingError, "lightning 1.9.5", "lightning>=2.4"):
        attach(lightning.Trainer(logger=False, accelerator="cpu"), "tcp://127.0.0.1:9")
