"""--tensorboard and the callbacks' logging. All events are read back with TensorBoard's own reader."""

from __future__ import annotations

import math
import resource
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import transformers
from adapted import BATCH, Model, Module, batches, loss, rows
from decoupled_diloco import attach
from decoupled_diloco.adapters import lightning
from decoupled_diloco.common.run.folder import RunFolder
from decoupled_diloco.common.run.metrics import LoggedValue, RunMetrics, Status
from decoupled_diloco.common.run.tensorboard import EventWriter
from decoupled_diloco.syncer.status.tensorboard import TensorBoardExport
from lightning.pytorch import Trainer
from lightning.pytorch.loggers import TensorBoardLogger
from run import START_SECONDS, Run
from syncer_run import syncer_run
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torch import Tensor
from waiting import wait_for

pytestmark = [pytest.mark.extras, pytest.mark.filterwarnings("default")]
STEPS = 60


def scalars(folder: Path) -> dict[str, dict[int, float]]:
    events = EventAccumulator(str(folder)).Reload()
    return {tag: {each.step: each.value for each in events.Scalars(tag)} for tag in events.Tags()["scalars"]}


def test_up_writes_the_run_its_learners_and_its_evaluations(tmp_path: Path) -> None:
    with Run(tmp_path, "--tensorboard", "--learners", "1", steps=240, evaluator=True) as run:
        assert run.wait(2 * START_SECONDS) == 0, run.output
    folder = RunFolder(tmp_path / "runs" / "it")
    whole, summary = scalars(folder.tensorboard / "run"), folder.summary()
    assert whole["run/merges"][summary["t"]] == summary["merges"]
    own = scalars(folder.tensorboard / "learners" / "learner-1")
    assert own["loss/train"] == whole["loss/train"]
    assert own["learner/step_seconds"]
    full = {row["t"]: row["val_loss"] for row in folder.evaluations() if (row["size"], row["part"]) == ("full", "B")}
    assert len(full) == 2
    assert scalars(folder.tensorboard / "evaluator" / "full")["loss/validation"] == pytest.approx(full)


def test_events_after_a_partial_write_are_still_readable(tmp_path: Path) -> None:
    writer = EventWriter(tmp_path)
    writer.write("run", 1, {"a": 1.0})
    (file,) = (tmp_path / "run").iterdir()
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (file.stat().st_size + 10, hard))
    try:
        writer.write("run", 2, {"a": 2.0})
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    writer.write("run", 3, {"a": None})
    assert scalars(tmp_path / "run")["a"] == pytest.approx({1: 1.0, 3: math.nan}, nan_ok=True)


def test_frequent_logging_in_a_long_run_is_thinned_and_keeps_the_final_value(tmp_path: Path) -> None:
    export, run = TensorBoardExport(tmp_path), RunMetrics(run="it", state="running", seconds=1e7)
    for step in range(1, 100):
        export.write_status(Status(step, replace(run, step=step)))
        export.write_logged(
            "a", {"lr": LoggedValue(step, 1.0)} | ({"rare": LoggedValue(50, 2.0)} if step == 50 else {})
        )
    assert scalars(tmp_path / "learners" / "a") == {"logged/lr": {1: 1.0}, "logged/rare": {50: 2.0}}
    export.write_status(Status(100, replace(run, step=100, state="finished")))
    export.write_logged("a", {"rare": LoggedValue(100, 3.0)})
    assert scalars(tmp_path / "learners" / "a") == {"logged/lr": {1: 1, 99: 1}, "logged/rare": {50: 2, 100: 3}}


class Evaluated(Model):
    def forward(self, input_ids: Tensor, return_loss: bool = True) -> dict[str, Tensor]:
        return super().forward(input_ids)


class Validated(Module):
    def training_step(self, batch: dict[str, Tensor], _: int) -> Any:
        self.log("train_loss", value := super().training_step(batch, _))
        return value

    def validation_step(self, batch: dict[str, Tensor]) -> None:
        self.log("eval_loss", self.model(**batch)["loss"])


def with_huggingface(address: str, model: Model, folder: Path) -> tuple[Path, str]:
    arguments = transformers.TrainingArguments(
        output_dir=str(folder),
        max_steps=STEPS,
        learning_rate=0.01,
        per_device_train_batch_size=BATCH,
        per_device_eval_batch_size=2000,
        eval_strategy="steps",
        eval_steps=STEPS // 2,
        logging_steps=5,
        save_strategy="no",
        report_to="tensorboard",
        use_cpu=True,
    )
    trainer = transformers.Trainer(model, arguments, train_dataset=rows(0), eval_dataset=rows(99))
    attach(trainer, address, name="a")
    trainer.train()
    return next(folder.rglob("events.out.*")).parent, "train/"


def with_lightning(address: str, model: Model, folder: Path) -> tuple[Path, str]:
    logger = TensorBoardLogger(folder)
    trainer = Trainer(
        max_epochs=2,
        log_every_n_steps=5,
        accelerator="cpu",
        logger=logger,
        enable_checkpointing=False,
        enable_progress_bar=False,
        callbacks=[lightning.DilocoCallback(address, name="a")],
    )
    trainer.fit(Validated(model, None), batches(rows(0, BATCH * STEPS // 2)), batches(rows(99)))
    return Path(logger.log_dir), ""


@pytest.mark.smoke
@pytest.mark.parametrize("train", [with_huggingface, with_lightning])
def test_a_callback_forwards_evaluations_to_the_run_and_the_run_s_metrics_to_the_logger(
    train: Any, tmp_path: Path
) -> None:
    model, folder = Evaluated(), RunFolder(tmp_path / "run")
    with syncer_run(folder.path, steps=STEPS) as run:
        run.stop()
        run.start(tensorboard=True, drain_seconds=120.0)
        events, prefix = train(run.address, model, tmp_path / "trainer")
        wait_for(lambda: any(row["step"] == STEPS for row in folder.logged()), "the final evaluation is recorded")
    assert {row["name"] for row in folder.logged()} == {"eval_loss"}
    assert folder.logged()[-1]["value"] == pytest.approx(loss(model), rel=1e-4)
    exported = scalars(folder.tensorboard / "learners" / "a")["logged/eval_loss"]
    assert exported[STEPS] == pytest.approx(loss(model), rel=1e-4)

    found = scalars(events)
    last = {tag.removeprefix(f"{prefix}diloco/"): max(values.items())[1] for tag, values in found.items()}
    assert (last["step"], last["merges"]) == (STEPS, folder.summary()["merges"])
    assert last["contributors"] == last["participation"] == 1
    assert found[f"{prefix}diloco/step"].keys() == found["train/loss" if prefix else "train_loss"].keys()
