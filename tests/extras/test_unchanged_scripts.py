"""One single-machine script, written for each trainer, with only the callback added."""

from __future__ import annotations

import csv
import re
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import datasets
import huggingface_hub
import lightning.pytorch as pl
import pytest
import torch
import transformers
from decoupled_diloco import attach, join
from decoupled_diloco.adapters import huggingface, lightning
from decoupled_diloco.common.errors import Refused, SettingError
from decoupled_diloco.common.net.messages import LearnerHeartbeat
from decoupled_diloco.common.process import outcome
from decoupled_diloco.common.run.folder import RunFolder
from decoupled_diloco.learner.checks.batch_check import MAX_TIMED_STEPS
from decoupled_diloco.learner.session import Session
from decoupled_diloco.learner.state.timing import Progress
from facts import raises_with
from logged import logged
from manual_syncer import ManualSyncer
from safetensors.torch import load_file
from syncer_run import SyncerRun, syncer_run
from torch import Tensor, nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, IterableDataset
from transformers.trainer_utils import get_last_checkpoint
from waiting import wait_for

pytestmark = [pytest.mark.extras, pytest.mark.filterwarnings("default")]
both = pytest.mark.parametrize("library", ["huggingface", "lightning"])

STEPS, BATCH = 60, 4
ROWS = [{"x": torch.tensor([row / 40, 1.0]), "labels": torch.ones(8)} for row in range(40)]
SCHEDULES: dict[str, Callable[[Any], Any]] = {
    "linear": lambda optimizer: transformers.get_linear_schedule_with_warmup(optimizer, 10, STEPS),
    "cosine": lambda optimizer: lr_scheduler.CosineAnnealingLR(optimizer, STEPS),
    "wsd": lambda optimizer: transformers.get_wsd_schedule(optimizer, 10, 20, STEPS),
    "one cycle": lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.01, STEPS),
    "step": lambda optimizer: lr_scheduler.StepLR(optimizer, 7, 0.5),
    "sequential": lambda optimizer: lr_scheduler.SequentialLR(
        optimizer, [lr_scheduler.LinearLR(optimizer, total_iters=10), lr_scheduler.ExponentialLR(optimizer, 0.9)], [10]
    ),
}


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


class Net(nn.Module):
    def __init__(self, observe: Callable[[Tensor], None]) -> None:
        super().__init__()
        self.linear, self.observe = nn.Linear(2, 8), observe

    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        if self.training:
            self.observe(x)
        return {"loss": nn.functional.mse_loss(self.linear(x), labels)}


@dataclass
class Script:
    """Records each step's rate and batch. Without an address, it trains alone."""

    library: str
    address: str | None
    schedule: Callable[[Any], Any] = SCHEDULES["linear"]
    interval: str = "step"
    data: Any = field(default_factory=lambda: ROWS)
    during_step: Callable[[Script], object] = lambda _: None
    rates: list[float] = field(default_factory=list)
    batches: list[tuple[float, ...]] = field(default_factory=list)
    session: Session = field(init=False)
    trainer: Any = None
    stop_run: bool = True
    share_rows: bool = True
    loader: dict[str, Any] = field(default_factory=dict)

    def train(self, *callbacks: Any, resume: str | bool | None = None, **more: Any) -> Script:
        def observe(x: Tensor) -> None:
            self.rates.append(optimizer.param_groups[0]["lr"])
            self.batches.append(tuple(x[:, 0].tolist()))
            if self.address:
                self.session = joined.session
            self.during_step(self)

        torch.manual_seed(0)
        self.net = Net(observe)
        optimizer = torch.optim.AdamW(self.net.parameters(), lr=0.01)
        adapter = huggingface if self.library == "huggingface" else lightning
        joined: Any = adapter.DilocoCallback(self.address, stop_run=self.stop_run, share_rows=self.share_rows)
        train = self._with_huggingface if self.library == "huggingface" else self._with_lightning
        train(optimizer, [joined, *callbacks] if self.address else [*callbacks], resume, {"max_steps": STEPS} | more)
        return self

    def _with_huggingface(self, optimizer: Any, callbacks: list[Any], resume: Any, more: dict[str, Any]) -> None:
        usual = {"per_device_train_batch_size": BATCH, "eval_strategy": "epoch", "save_strategy": "no", "use_cpu": True}
        self.trainer = transformers.Trainer(
            self.net,
            transformers.TrainingArguments(**{"output_dir": "out", "disable_tqdm": True} | usual | more),
            train_dataset=self.data,
            eval_dataset=ROWS,
            optimizers=(optimizer, self.schedule(optimizer)),
        )
        for callback in callbacks:
            self.trainer.add_callback(callback)
        attach(self.trainer)
        self.trainer.train(resume_from_checkpoint=resume)

    def _with_lightning(self, optimizer: Any, callbacks: list[Any], resume: Any, more: dict[str, Any]) -> None:
        schedule = {"scheduler": self.schedule(optimizer), "interval": self.interval}

        class Module(pl.LightningModule):  # type: ignore[misc]
            def training_step(self, batch: Any) -> Any:
                return self.net(**batch)

            def validation_step(self, batch: Any) -> None:
                self.log("loss", self.net(**batch)["loss"])

            def configure_optimizers(self) -> Any:
                return [optimizer], [schedule]

        module = Module()
        module.net = self.net
        usual = {"accelerator": "cpu", "logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
        self.trainer = pl.Trainer(callbacks=callbacks, enable_model_summary=False, **usual | more)
        attach(self.trainer)
        held_out: Any = ROWS
        training = DataLoader(self.data, BATCH, shuffle=isinstance(self.data, list), **self.loader)
        self.trainer.fit(module, training, DataLoader(held_out, 8), ckpt_path=resume)

    def stop_after(self, steps: int) -> None:
        if self.library == "huggingface":
            self.trainer.control.should_training_stop = len(self.rates) >= steps
        else:
            self.trainer.should_stop = len(self.rates) >= steps

    def holds_final_model(self, run: SyncerRun) -> bool:
        return torch.equal(self.net.linear.weight, final_weight(run))


def crash_in_step(step: int) -> Callable[[Script], None]:
    def crash(script: Script) -> None:
        if len(script.rates) == step:
            raise InterruptedError

    return crash


def final_weight(run: SyncerRun) -> Tensor:
    file = run.directory / "model.safetensors"
    wait_for(file.exists, "the final model is written")
    return next(tensor for name, tensor in load_file(file).items() if name.endswith("weight"))


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SyncerRun]:
    """A run that takes its length from the first learner, which may also end it."""
    monkeypatch.setenv("DILOCO_MAY_STOP", "1")
    with syncer_run(tmp_path, open_length=True, sync_every=10, fragments=2, overlap=1, checkpoint_every=0) as run:
        yield run


@pytest.mark.parametrize(
    ("library", "schedule", "interval"),
    [
        *(("huggingface", name, "step") for name in SCHEDULES),
        ("lightning", "one cycle", "step"),
        ("lightning", "linear", "epoch"),
    ],
)
def test_a_lone_learner_keeps_the_script_s_length_and_schedule(
    run: SyncerRun, library: str, schedule: str, interval: str
) -> None:
    """It pauses for an evaluation after every 10 steps."""
    plain = Script(library, None, SCHEDULES[schedule], interval).train()
    joined = Script(library, run.address, SCHEDULES[schedule], interval).train()
    assert len(joined.rates) == pytest.approx(STEPS, rel=0.05)
    for step, rate in enumerate(joined.rates[:STEPS]):
        assert pytest.approx(rate) in plain.rates[max(0, step - 2) : step + 3], step
    assert joined.holds_final_model(run)


@pytest.mark.parametrize(
    ("library", "bar"), [("huggingface", ""), ("lightning", "TQDMProgressBar"), ("lightning", "RichProgressBar")]
)
@pytest.mark.parametrize("in_epochs", [False, True])
@pytest.mark.parametrize("changes", [{"steps": 435, "start_step": 400}])
def test_a_fast_learner_trains_until_the_run_ends(
    broker: str, syncer: ManualSyncer, capsys: pytest.CaptureFixture[str], library: str, bar: str, *, in_epochs: bool
) -> None:
    """The run has 35 steps left, which is more than the script's own length."""

    def finish_after_the_last_step() -> None:
        syncer.wait_for(LearnerHeartbeat, t=435)
        syncer.finish()

    more: dict[str, Any] = {"enable_progress_bar": True, "min_steps": 1000} if bar else {"disable_tqdm": False}
    more |= {"max_steps": -1, "max_epochs" if bar else "num_train_epochs": 1} if in_epochs else {"max_steps": 8}
    bars = [getattr(pl.callbacks, bar)()] if bar else []
    with ThreadPoolExecutor() as pool:
        pool.submit(finish_after_the_last_step)
        script = Script(library, broker).train(*bars, **more)
    assert (len(script.rates), script.session.finished) == (35, True)
    assert re.search(r"\b435/435\b", "".join(capsys.readouterr()))


@both
@pytest.mark.parametrize("streamed", [False, True])
def test_copies_of_a_script_train_on_different_batches(
    broker: str, syncer: ManualSyncer, library: str, *, streamed: bool
) -> None:
    def batches(address: str | None) -> list[tuple[float, ...]]:
        data: Any = ROWS
        if streamed:
            data = datasets.Dataset.from_list(ROWS).to_iterable_dataset().shuffle(seed=0).with_format("torch")
        return Script(library, address, data=data, during_step=lambda script: script.stop_after(10)).train().batches

    assert batches(None) == batches(None)
    first, second = batches(broker), batches(broker)
    assert len(set(first) & set(second)) <= 1
    assert len({row for batch in first for row in batch}) == len(ROWS)


@both
def test_running_out_of_data_finishes_the_run(run: SyncerRun, library: str) -> None:
    rows = iter(ROWS)

    class ReadOnce(IterableDataset[dict[str, Tensor]]):
        def __iter__(self) -> Iterator[dict[str, Tensor]]:
            return rows

    script = Script(library, run.address, data=ReadOnce()).train()
    assert len(script.rates) == len(ROWS) / BATCH
    assert script.holds_final_model(run)


def train_without_patience(script: Script, min_gain: float = 100.0) -> None:
    """Train with an early stopping callback that stops unless each evaluation lowers the loss by over `min_gain`."""
    if script.library == "huggingface":
        script.train(transformers.EarlyStoppingCallback(1, min_gain), metric_for_best_model="loss")
    else:
        script.train(pl.callbacks.EarlyStopping("loss", min_delta=min_gain, patience=1))


@both
def test_early_stopping_finishes_the_run(run: SyncerRun, library: str) -> None:
    script = Script(library, run.address)
    train_without_patience(script)
    assert len(script.rates) == 20
    assert script.holds_final_model(run)


@both
def test_an_outage_does_not_trigger_early_stopping(run: SyncerRun, library: str) -> None:
    def interrupt(script: Script) -> None:
        if len(script.rates) == 1:
            run.crash()
        if len(script.rates) == 45:
            raise InterruptedError

    with pytest.raises(InterruptedError):
        train_without_patience(Script(library, run.address, during_step=interrupt), min_gain=0.0)


@both
def test_a_second_copy_that_stops_early_gets_the_final_model(
    run: SyncerRun, monkeypatch: pytest.MonkeyPatch, library: str
) -> None:
    monkeypatch.setenv("DILOCO_COPY", "2")
    monkeypatch.delenv("DILOCO_MAY_STOP", raising=False)
    script = Script(library, run.address, during_step=lambda script: script.stop_after(5)).train()
    assert (len(script.rates), script.session.adapter.may_stop) == (5, False)
    assert script.holds_final_model(run)


@both
def test_a_stopped_trainer_can_leave_without_ending_the_run(run: SyncerRun, library: str) -> None:
    script = Script(library, run.address, during_step=lambda script: script.stop_after(1), stop_run=False).train()
    assert (script.session.finished, run.rounds.ending.state) == (False, "running")


@pytest.mark.parametrize("stops_early", [False, True])
def test_a_second_training_under_up_is_refused(
    run: SyncerRun, monkeypatch: pytest.MonkeyPatch, stops_early: bool
) -> None:
    Path("outcomes").mkdir()
    monkeypatch.setenv(outcome.VARIABLE, "outcomes")
    monkeypatch.setenv("DILOCO_COPY", "1")
    monkeypatch.setenv("DILOCO_BROKER", run.address)
    last_step = 1 if stops_early else 10**6
    first = Script("huggingface", run.address, during_step=lambda script: script.stop_after(last_step), stop_run=False)
    assert first.train(max_steps=12).session.finished != stops_early
    with raises_with(SettingError, "finished", "train()", "fit()"):
        Script("lightning", run.address).train()


def test_a_time_limit_does_not_end_the_run(run: SyncerRun) -> None:
    timer = pl.callbacks.Timer({"hours": 1})
    script = Script("lightning", run.address, during_step=lambda _: setattr(timer, "_offset", 3600)).train(timer)
    assert (len(script.rates), script.session.finished) == (1, False)
    assert run.rounds.is_running


def test_the_best_checkpoint_is_loaded_and_reported(run: SyncerRun, tmp_path: Path) -> None:
    worst = {"metric_for_best_model": "loss", "greater_is_better": True}  # so that it is not the last one
    more: dict[str, Any] = {"load_best_model_at_end": True, "save_strategy": "epoch", **worst}
    with logged(tmp_path) as events:
        script = Script("huggingface", run.address).train(**more)
        assert "checkpoint-10" in events("best_checkpoint_loaded")[0]["message"]
    best, last = (load_file(f"out/checkpoint-{step}/model.safetensors") for step in (10, len(script.rates)))
    assert torch.equal(script.net.linear.weight, best["linear.weight"])
    assert torch.equal(final_weight(run), last["linear.weight"])
    assert not script.holds_final_model(run)


@both
def test_a_hook_cannot_replace_the_final_model(run: SyncerRun, tmp_path: Path, library: str) -> None:
    script = Script(library, run.address)
    overwrites = transformers.TrainerCallback() if library == "huggingface" else pl.Callback()

    def overwrite(*_: Any, **__: Any) -> None:
        script.net.linear.weight.data.zero_()

    overwrites.on_train_end = overwrite
    with logged(tmp_path) as events:
        script.train(overwrites, max_steps=12)
        assert events("final_weights_restored")
    assert script.holds_final_model(run)


@pytest.mark.skipif(not hasattr(pl.callbacks, "WeightAveraging"), reason="needs Lightning 2.6")
def test_weight_averaging_ends_with_the_final_model(run: SyncerRun, tmp_path: Path) -> None:
    with logged(tmp_path) as events:
        script = Script("lightning", run.address).train(pl.callbacks.WeightAveraging(), max_steps=12)
        assert "WeightAveraging" in events("callback_copies_weights")[0]["message"]
    assert script.holds_final_model(run)
    script.trainer.save_checkpoint("last.ckpt")
    assert torch.equal(torch.load("last.ckpt")["state_dict"]["net.linear.weight"], final_weight(run))


def test_stochastic_weight_averaging_is_refused() -> None:
    with pytest.raises(SettingError, match="StochasticWeightAveraging would replace"):
        Script("lightning", "tcp://127.0.0.1:9").train(pl.callbacks.StochasticWeightAveraging(0.1), max_epochs=5)


@both
@pytest.mark.parametrize(("saved_at", "in_epochs"), [(10, False), (35, False), (35, True)])
def test_a_resumed_trainer_follows_the_run_and_says_so(
    run: SyncerRun, tmp_path: Path, library: str, saved_at: int, *, in_epochs: bool
) -> None:
    """The script has 20 steps, but a fast learner also saves checkpoints beyond them."""
    epochs = "num_train_epochs" if library == "huggingface" else "max_epochs"
    length: dict[str, Any] = {"max_steps": -1, epochs: 2} if in_epochs else {"max_steps": 20}
    saves: dict[str, Any] = {"save_strategy": "epoch"} if library == "huggingface" else {"enable_checkpointing": True}
    Script(library, None).train(max_steps=saved_at, **saves)
    (checkpoint,) = [*tmp_path.glob(f"out/checkpoint-{saved_at}"), *tmp_path.glob("checkpoints/*.ckpt")]
    with pytest.raises(InterruptedError):  # this starts the run
        Script(library, run.address, during_step=crash_in_step(1)).train(**length)
    with logged(tmp_path) as events:
        script = Script(library, run.address).train(resume=str(checkpoint), **length, **saves)
        assert f"its step {saved_at}" in events("resumed_into_run")[0]["message"]
    assert script.rates[0] == 0
    assert len(script.rates) == pytest.approx(20, rel=0.05)
    assert script.holds_final_model(run)


def train_and_save(script: Script, *, resume: bool = False, **more: Any) -> Script:
    """Train with a checkpoint every five steps, optionally from the last one."""
    if script.library == "huggingface":
        return script.train(resume=resume, save_strategy="steps", save_steps=5, eval_strategy="no", **more)
    saver = pl.callbacks.ModelCheckpoint("out", every_n_train_steps=5, save_last=True)
    return script.train(saver, resume="last" if resume else None, enable_checkpointing=True, **more)


@both
@pytest.mark.parametrize("in_epochs", [False, True])
def test_a_new_run_trains_only_the_rest_of_a_checkpoint_s_job(run: SyncerRun, library: str, *, in_epochs: bool) -> None:
    epochs = "num_train_epochs" if library == "huggingface" else "max_epochs"
    length: dict[str, Any] = {"max_steps": -1, epochs: 6} if in_epochs else {}
    alone = Script(library, None).train(**length)
    with pytest.raises(InterruptedError):
        train_and_save(Script(library, None, during_step=crash_in_step(46)), **length)
    script = train_and_save(Script(library, run.address), resume=True, **length)
    assert script.rates == pytest.approx(alone.rates[45:])
    assert script.holds_final_model(run)


@both
def test_a_checkpoint_records_the_run_s_progress(run: SyncerRun, tmp_path: Path, library: str) -> None:
    """Each step of the first run stands for three of the script's, as with three learners."""
    with syncer_run(tmp_path / "first", steps=20, fragments=2, overlap=1) as first, pytest.raises(InterruptedError):
        train_and_save(Script(library, first.address, during_step=crash_in_step(16)))
    assert len(train_and_save(Script(library, run.address), resume=True).rates) == 15
    with syncer_run(tmp_path / "longer", steps=70, fragments=2, overlap=1) as longer:
        with pytest.raises(Refused, match="end of its job"):
            train_and_save(Script(library, longer.address), resume=True)
        assert len(train_and_save(Script(library, longer.address), resume=True, max_steps=70).rates) == 10


@both
def test_a_checkpoint_passes_its_delay_to_a_new_run(run: SyncerRun, tmp_path: Path, library: str) -> None:
    with (
        syncer_run(tmp_path / "first", steps=STEPS, fragments=2, overlap=1) as first,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setattr(Progress, "delay", 0.25)  # as with several learners
        with pytest.raises(InterruptedError):
            train_and_save(Script(library, first.address, during_step=crash_in_step(46)))
    train_and_save(Script(library, run.address), resume=True)
    assert run.store.model.plan.layout.provenance.start_delay == 0.25


@both
def test_the_last_checkpoint_is_final_after_a_restart(run: SyncerRun, library: str) -> None:
    def crash(script: Script) -> None:
        if len(script.rates) == 46:
            wait_for(lambda: run.rounds.clock.t == 45, "the run has counted the steps")
            raise InterruptedError

    with pytest.raises(InterruptedError):
        train_and_save(Script(library, run.address, during_step=crash))
    train_and_save(Script(library, run.address))
    if library == "huggingface":
        saved = load_file(f"{get_last_checkpoint('out')}/model.safetensors")["linear.weight"]
    else:
        saved = torch.load("out/last.ckpt")["state_dict"]["net.linear.weight"]
        assert len(list(Path("out").iterdir())) == 2, "as alone: the last checkpoint, and the one with its step"
    assert torch.equal(saved, final_weight(run))


def test_a_restarted_learner_remembers_the_best_checkpoint_of_an_earlier_log_version(run: SyncerRun) -> None:
    def train(script: Script) -> Any:
        saver = pl.callbacks.ModelCheckpoint(monitor="loss", mode="max", save_last=True)  # so the first is the best
        script.train(saver, enable_checkpointing=True, logger=pl.loggers.CSVLogger("logs"))
        return saver

    before = train(Script("lightning", run.address, during_step=lambda script: script.stop_after(25), stop_run=False))
    after = train(Script("lightning", run.address))
    assert after.best_model_path == before.best_model_path
    assert Path(after.best_model_path).exists()
    assert "version_1" in after.last_model_path
    assert torch.equal(torch.load(after.last_model_path)["state_dict"]["net.linear.weight"], final_weight(run))


def test_a_restarted_learner_keeps_the_last_checkpoint_of_another_job(run: SyncerRun) -> None:
    train_and_save(Script("lightning", None))
    older = Path("out/last.ckpt").read_bytes()
    Script("lightning", run.address, during_step=lambda script: script.stop_after(15), stop_run=False).train()
    train_and_save(Script("lightning", run.address))
    assert Path("out/last.ckpt").read_bytes() == older


def test_a_new_run_keeps_the_step_of_an_earlier_checkpoint(run: SyncerRun) -> None:
    train_and_save(Script("huggingface", None))
    script = Script("huggingface", run.address).train(resume="out/checkpoint-20")
    assert (len(script.rates), script.trainer.state.global_step) == (40, STEPS)


def test_a_learner_that_returns_after_the_end_saves_the_final_model(run: SyncerRun) -> None:
    with pytest.raises(InterruptedError):
        train_and_save(Script("huggingface", run.address, during_step=crash_in_step(6)), max_steps=10)
    run.core.end_of_run.serves_until_stopped = True
    Script("huggingface", run.address).train(max_steps=10, eval_strategy="no")
    assert not train_and_save(Script("huggingface", run.address), max_steps=10, save_total_limit=1).rates
    assert Path("out/checkpoint-5").is_dir(), "it may be the best one"
    saved = load_file(f"{get_last_checkpoint('out')}/model.safetensors")["linear.weight"]
    assert torch.equal(saved, final_weight(run))


@both
@pytest.mark.parametrize("is_from_run", [False, True])
def test_a_checkpoint_with_a_larger_batch_resumes_at_its_epoch(
    run: SyncerRun, tmp_path: Path, library: str, *, is_from_run: bool
) -> None:
    if library == "huggingface":
        length: dict[str, Any] = {"max_steps": -1, "num_train_epochs": 6}
        larger: dict[str, Any] = {"gradient_accumulation_steps": 2, "save_strategy": "epoch"}
    else:
        length = {"max_steps": -1, "max_epochs": 6}
        larger = {"accumulate_grad_batches": 2, "enable_checkpointing": True}
    with syncer_run(tmp_path / "first", steps=30, fragments=2, overlap=1) as first, pytest.raises(InterruptedError):
        Script(library, first.address if is_from_run else None, during_step=crash_in_step(41)).train(**length, **larger)
    (checkpoint,) = [*Path().glob("out/checkpoint-20"), *Path().glob("checkpoints/*step=20.ckpt")]
    assert len(Script(library, run.address).train(resume=str(checkpoint), **length).rates) == 20


def test_a_checkpoint_that_is_ahead_of_the_run_is_not_deleted(run: SyncerRun) -> None:
    with pytest.raises(InterruptedError):
        train_and_save(Script("huggingface", None, during_step=crash_in_step(46)))
    with pytest.raises(InterruptedError):  # this starts the run from scratch
        Script("huggingface", run.address, during_step=crash_in_step(1)).train()
    train_and_save(Script("huggingface", run.address), resume=True, save_total_limit=1)
    assert Path("out/checkpoint-45").is_dir()


def test_a_copy_ignores_its_checkpoint_of_an_earlier_job(
    broker: str, syncer: ManualSyncer, monkeypatch: pytest.MonkeyPatch
) -> None:
    Script("huggingface", None).train(max_steps=3, save_strategy="epoch")
    monkeypatch.setenv("DILOCO_COPY", "2")
    for resume, optimizer_steps in ((False, 1), (True, 4)):
        script = Script("huggingface", broker, during_step=lambda script: script.stop_after(1), stop_run=False)
        script.train(resume=resume, save_strategy="epoch", eval_strategy="no")
        assert script.trainer.optimizer.state[script.net.linear.weight]["step"] == optimizer_steps


def test_copies_that_resume_from_one_checkpoint_are_independent(
    broker: str, syncer: ManualSyncer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def draw(script: Script) -> None:
        drawn.add(torch.rand((), dtype=torch.float64).item())
        script.stop_after(1)

    drawn: set[float] = set()
    more: dict[str, Any] = {"save_strategy": "epoch", "metric_for_best_model": "loss", "greater_is_better": True}
    Script("huggingface", None).train(max_steps=20, **more)
    for copy, best in (("1", "out/checkpoint-10"), ("2", "_diloco/learner-2/out/checkpoint-21")):
        monkeypatch.setenv("DILOCO_COPY", copy)
        script = Script("huggingface", broker, during_step=draw, stop_run=False).train(
            resume="out/checkpoint-20", **more
        )
        assert Path(script.trainer.state.best_model_checkpoint).samefile(best)
    assert len(drawn) == 2


def test_each_copy_resumes_from_its_own_checkpoint(
    broker: str, syncer: ManualSyncer, monkeypatch: pytest.MonkeyPatch
) -> None:
    Script("huggingface", None).train(max_steps=3, save_strategy="epoch")
    for copy, reached in (("1", 4), ("2", 5), ("2", 6), ("1", 5)):
        monkeypatch.setenv("DILOCO_COPY", copy)
        script = Script("huggingface", broker, during_step=lambda script: script.stop_after(1), stop_run=False)
        assert script.train(resume=True, save_strategy="epoch", eval_strategy="no").trainer.state.global_step == reached
        assert script.trainer.optimizer.state[script.net.linear.weight]["step"] == reached


def test_sigterm_keeps_the_newest_checkpoint_and_does_not_load_the_best(run: SyncerRun, tmp_path: Path) -> None:
    def preempt(script: Script) -> None:
        if len(script.rates) == 25:
            signal.raise_signal(signal.SIGTERM)

    more: dict[str, Any] = {"load_best_model_at_end": True, "greater_is_better": True, "save_total_limit": 1}
    with logged(tmp_path) as events, pytest.raises(SystemExit, match="143"):
        Script("huggingface", run.address, during_step=preempt).train(save_strategy="epoch", **more)
    assert not events("best_checkpoint_loaded")
    assert {path.name for path in tmp_path.glob("out/checkpoint-*")} == {"checkpoint-10", "checkpoint-25"}


@pytest.mark.parametrize("seeding", ["global", "generator", "lightning"])
def test_persistent_workers_of_two_learners_draw_different_numbers(
    broker: str, syncer: ManualSyncer, monkeypatch: pytest.MonkeyPatch, seeding: str
) -> None:
    class Noise(IterableDataset[dict[str, Tensor]]):
        def __iter__(self) -> Iterator[dict[str, Tensor]]:
            return (row | {"x": torch.rand(2)} for row in ROWS)

    def batches(address: str | None) -> list[tuple[float, ...]]:
        script = Script("lightning", address, data=Noise(), during_step=lambda script: script.stop_after(1))
        script.share_rows = False  # learners that divide a stream need the same seed, and skip to different rows
        generator = torch.Generator().manual_seed(0) if seeding == "generator" else None
        script.loader = {"num_workers": 1, "persistent_workers": True, "generator": generator}
        return script.train().batches

    if seeding == "lightning":  # as seed_everything(0, workers=True)
        monkeypatch.setenv("PL_GLOBAL_SEED", "0")
        monkeypatch.setenv("PL_SEED_WORKERS", "1")
    assert batches(None) == batches(None)
    assert batches(broker) != batches(broker)


def test_periodic_checkpoints_end_with_the_final_model(run: SyncerRun) -> None:
    saver = pl.callbacks.ModelCheckpoint(every_n_train_steps=8, save_last=True)
    Script("lightning", run.address).train(saver, max_steps=12, enable_checkpointing=True)
    for path in (saver.best_model_path, saver.last_model_path):
        assert torch.equal(torch.load(path)["state_dict"]["net.linear.weight"], final_weight(run))


@both
def test_learners_do_not_share_a_checkpoint_directory(
    broker: str, syncer: ManualSyncer, tmp_path: Path, library: str
) -> None:
    saves: dict[str, Any] = {"save_strategy": "epoch"} if library == "huggingface" else {"enable_checkpointing": True}

    def train_another(first: Script) -> None:
        Script(library, broker, during_step=lambda second: second.stop_after(1)).train(**saves)
        first.stop_after(1)

    Script(library, broker, during_step=train_another).train(**saves)
    second, first = sorted(path.parent for name in ("checkpoint-1", "*.ckpt") for path in tmp_path.rglob(name))
    assert first.parent == tmp_path
    assert second.is_relative_to(tmp_path / "_diloco" / "learner-2")
    assert not list(tmp_path.rglob("*.lock"))


def files_in(folder: str) -> list[str]:
    """List a folder recursively, without the times and process ids in TensorBoard's names."""
    names = (str(path) for path in Path(folder).rglob("*"))
    return sorted(re.sub(r"(?<=runs/)[^/]+|(?<=tfevents).*", "", name) for name in names)


@pytest.mark.parametrize("logger", ["huggingface", "default", "fixed version"])
def test_the_output_directory_looks_as_it_does_alone(
    broker: str, syncer: ManualSyncer, monkeypatch: pytest.MonkeyPatch, logger: str
) -> None:
    def train(address: str | None) -> None:
        library = "huggingface" if logger == "huggingface" else "lightning"
        script = Script(library, address, during_step=lambda script: script.stop_after(1), stop_run=False)
        if library == "huggingface":
            script.train(save_strategy="epoch", eval_strategy="no", report_to="tensorboard")
            script.trainer.save_model("out")
        else:
            chosen = True if logger == "default" else pl.loggers.CSVLogger("out", version="a")
            script.train(default_root_dir="out", enable_checkpointing=True, logger=chosen)

    train(None)
    alone = files_in("out")
    Path("out").rename("alone")
    for copy in ("2", "1"):
        monkeypatch.setenv("DILOCO_COPY", copy)
        train(broker)
    assert files_in("out") == alone


def test_a_copy_with_a_moved_logger_finds_the_last_checkpoint(
    broker: str, syncer: ManualSyncer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DILOCO_COPY", "2")
    for address in (None, broker):
        script = Script("lightning", address, during_step=lambda script: script.stop_after(1), stop_run=False)
        saver = pl.callbacks.ModelCheckpoint(save_last=True)
        script.train(saver, resume="last", enable_checkpointing=True, logger=pl.loggers.CSVLogger("out", version="a"))
    assert Path(script.trainer.ckpt_path).samefile("out/lightning_logs/a/checkpoints/last.ckpt")


@pytest.mark.parametrize("output", ["out", "."])
def test_a_push_has_neither_other_learners_files_nor_the_run_s_keys(
    broker: str, syncer: ManualSyncer, monkeypatch: pytest.MonkeyPatch, output: str
) -> None:
    pushed: set[str] = set()

    def commit(*_: Any, operations: list[Any], **__: Any) -> None:
        pushed.update(each.path_in_repo for each in operations)

    # Only the requests to the Hub are replaced, so that the library itself selects the files.
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_DISABLE_XET", True)
    monkeypatch.setattr(huggingface_hub.HfApi, "create_repo", lambda *_, **__: huggingface_hub.RepoUrl("me/model"))
    monkeypatch.setattr(huggingface_hub.HfApi, "create_commit", commit)
    Path("runs/a").mkdir(parents=True)
    for name in ("settings.json", "up.lock", "learner.key"):
        Path("runs/a", name).touch()
    for copy, expected in (("2", set()), ("1", {"model.safetensors", "training_args.bin"})):
        monkeypatch.setenv("DILOCO_COPY", copy)
        script = Script("huggingface", broker, during_step=lambda script: script.stop_after(1), stop_run=False)
        script.train(output_dir=output, save_strategy="epoch", eval_strategy="no", push_to_hub=True)
        assert pushed == expected


@both
@pytest.mark.parametrize("interval", [1, 7])
def test_logging_continues_while_the_syncer_is_down(
    run: SyncerRun, request: pytest.FixtureRequest, library: str, interval: int
) -> None:
    steps = 2 * STEPS

    def has_peer(session: Session) -> bool:
        heartbeat = session._link.mailbox.heartbeat
        return heartbeat is not None and len(heartbeat.assignments) == 2

    def interrupt(script: Script) -> None:
        if len(script.rates) == 1:  # only a learner with peers waits for merges
            trained = script.net if library == "huggingface" else nn.ModuleDict({"net": script.net})
            peer = join(deepcopy(trained), None, address=run.address, name="peer")
            request.addfinalizer(peer.abort)
            wait_for(lambda: has_peer(script.session), "the learner has heard of its peer")
            run.crash()
        if len(script.rates) > steps:
            raise InterruptedError

    script = Script(library, run.address, during_step=interrupt)
    if library == "huggingface":
        with pytest.raises(InterruptedError):
            script.train(max_steps=-1, num_train_epochs=1000, eval_strategy="no", logging_steps=interval)
        lines = [each["step"] for each in script.trainer.state.log_history if "loss" in each]
        # The first lines come early, because the learner's first batches are whole, and count for both learners.
        regular = [line for line in lines if line > MAX_TIMED_STEPS]
        assert lines[0] <= interval
        assert regular[0] <= MAX_TIMED_STEPS + interval
        assert regular == list(range(regular[0], steps + 1, interval))
    else:
        with pytest.raises(InterruptedError):
            script.train(max_steps=-1, max_epochs=1000, log_every_n_steps=interval, logger=pl.loggers.CSVLogger("out"))
        rows = csv.DictReader(Path(script.trainer.logger.log_dir, "metrics.csv").read_text().splitlines())
        lines = [int(row["step"]) + 1 for row in rows if row["diloco/step"]]
        assert lines == list(range(interval, steps + 1, interval))


def test_the_first_copy_keeps_the_output_directory(
    broker: str, syncer: ManualSyncer, monkeypatch: pytest.MonkeyPatch
) -> None:
    for copy, expected in (("3", "_diloco/learner-3/out"), ("1", "out")):
        monkeypatch.setenv("DILOCO_COPY", copy)
        script = Script("huggingface", broker, during_step=lambda script: script.stop_after(1), stop_run=False).train()
        assert Path(script.trainer.args.output_dir).samefile(expected)


@pytest.mark.parametrize("method", ["_maybe_log_save_evaluate", "get_batch_samples"])
def test_a_loop_that_bypasses_a_wrapper_fails_in_its_first_steps(run: SyncerRun, method: str) -> None:
    script, bypass = Script("huggingface", run.address), transformers.TrainerCallback()

    bypass.on_train_begin = lambda *_, **__: setattr(
        script.trainer, method, getattr(transformers.Trainer, method).__get__(script.trainer)
    )
    with raises_with(SettingError, method, transformers.__version__):
        script.train(bypass)
    assert len(script.rates) == 2


@both
def test_a_private_name_that_is_needed_later_is_checked_at_the_start(
    monkeypatch: pytest.MonkeyPatch, library: str
) -> None:
    monkeypatch.delattr(transformers.Trainer, "_finalize_training")
    monkeypatch.delattr(pl.callbacks.ModelCheckpoint, "_save_last_checkpoint")
    more: dict[str, Any] = {"enable_checkpointing": True} if library == "lightning" else {}
    with raises_with(SettingError, "_save_last_checkpoint" if more else "_finalize_training"):
        Script(library, "tcp://127.0.0.1:9").train(**more)


@both
def test_the_summary_has_a_trainer_s_warnings(run: SyncerRun, library: str) -> None:
    def chained(optimizer: Any) -> Any:
        return lr_scheduler.ChainedScheduler([SCHEDULES["step"](optimizer)])

    Script(library, run.address, during_step=lambda script: script.stop_after(3), stop_run=False).train()
    Script(library, run.address, chained, data=ROWS[::-1]).train()
    run.stop()
    warnings = RunFolder(run.directory).summary()["warnings"]
    assert "ChainedScheduler" in warnings["schedule_is_local"]
    assert "seed" in warnings["rows_differ"]
    assert "session" not in str(warnings)


@both
@pytest.mark.parametrize("interval", [10, 4])
def test_a_lone_learner_evaluates_at_the_same_steps_as_its_script(run: SyncerRun, library: str, interval: int) -> None:
    def evaluated_at(address: str | None) -> list[int]:
        script, steps = Script(library, address), []
        recorder = transformers.TrainerCallback() if library == "huggingface" else pl.Callback()
        recorder.on_evaluate = recorder.on_validation_end = lambda *_, **__: steps.append(len(script.rates))
        more: dict[str, Any] = {"max_epochs": 3, "val_check_interval": interval}
        if library == "huggingface":
            more = {"eval_strategy": "epoch" if interval == 10 else "steps", "eval_steps": interval}
        script.train(recorder, max_steps=-1, **more)
        return steps

    alone = evaluated_at(None)
    assert evaluated_at(run.address) == sorted({*alone, 30}), "the final model is always evaluated"


def test_a_trainer_restarts_after_the_checkpoint_that_it_names_was_rotated_away(run: SyncerRun) -> None:
    saving: dict[str, Any] = {"save_strategy": "steps", "save_steps": 2, "save_total_limit": 1}
    with pytest.raises(InterruptedError):
        Script("huggingface", run.address, during_step=crash_in_step(8)).train(**saving)
    assert not Path("out/checkpoint-2").exists()
    restarted = Script("huggingface", run.address).train(resume="out/checkpoint-2", **saving)
    assert len(restarted.rates) <= STEPS - 6
    assert restarted.holds_final_model(run)
