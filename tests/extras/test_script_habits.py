"""Common habits of Lightning scripts keep their meaning in a run. The control is the same script without a run."""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from decoupled_diloco import attach
from decoupled_diloco.common.config import RESTART_VARIABLE, RunSettings
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.model_warnings import MODEL_WARNINGS
from decoupled_diloco.common.run.folder import RunFolder
from facts import raises_with
from lightning.pytorch.callbacks import BackboneFinetuning, LambdaCallback, Timer
from lightning.pytorch.cli import LightningArgumentParser, SaveConfigCallback
from run import START_SECONDS, Process
from safetensors.torch import load_file
from syncer_run import SyncerRun, syncer_run
from torch import Tensor, nn
from torch.optim.lr_scheduler import LambdaLR, LinearLR, StepLR
from torch.utils.data import DataLoader
from transport import free_port
from waiting import pace, wait_for

pytestmark = [pytest.mark.extras, pytest.mark.filterwarnings("default")]

RATE = 0.05
EPOCHS = 4
ROWS: Any = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SyncerRun]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DILOCO_MAY_STOP", "1")
    lossless: dict[str, Any] = {"codec_up": "f32", "codec_down": "f32", "adopt": "rebase"}
    with syncer_run(
        tmp_path, open_length=True, sync_every=6, fragments=2, overlap=1, checkpoint_every=0, **lossless
    ) as run:
        yield run


def warnings_of(run: SyncerRun) -> dict[str, str]:
    run.stop()
    return {
        kind: text for kind, text in RunFolder(run.directory).summary()["warnings"].items() if kind in MODEL_WARNINGS
    }


class Net(pl.LightningModule):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.backbone = nn.Linear(4, 8)
        self.head = nn.Linear(8, 1)

    def training_step(self, x: Tensor) -> Tensor:
        pace(0.01)
        return nn.functional.mse_loss(self.head(self.backbone(x).tanh())[:, 0], x.sum(1))

    def configure_optimizers(self) -> Any:
        self.optimizer = torch.optim.SGD([each for each in self.parameters() if each.requires_grad], RATE)
        return [self.optimizer], self.schedulers()

    def schedulers(self) -> list[Any]:
        return []

    def fit(self, address: str | None, *callbacks: Any, stop_run: bool = True, **more: Any) -> Net:
        usual = {"max_epochs": EPOCHS, "accelerator": "cpu", "barebones": True}
        trainer = pl.Trainer(callbacks=list(callbacks), **usual | more)
        attach(trainer, address, stop_run=stop_run)
        trainer.fit(self, DataLoader(ROWS, 2))
        assert type(trainer) is pl.Trainer
        return self


class Unfreezes(Net):
    def configure_callbacks(self) -> Any:
        return BackboneFinetuning(2)


class UnfreezesWithScheduler(Unfreezes):
    def schedulers(self) -> list[Any]:
        return [StepLR(self.optimizer, 1, 0.5)]


class UnfreezesByHand(Net):
    def on_train_epoch_start(self) -> None:
        self.backbone.requires_grad_(self.current_epoch >= 2)


class WarmsUp(Net):
    def schedulers(self) -> list[Any]:
        return [StepLR(self.optimizer, 2, 0.5)]

    def optimizer_step(self, *args: Any) -> None:
        super().optimizer_step(*args)
        if self.global_step <= 10:
            self.optimizer.param_groups[0]["lr"] = RATE * self.global_step / 10


class TwoSchedulers(Net):
    def schedulers(self) -> list[Any]:
        return [{"scheduler": LinearLR(self.optimizer), "interval": "step"}, StepLR(self.optimizer, 1, 0.5)]


class Ramps(Net):
    def schedulers(self) -> list[Any]:
        decay = LambdaLR(self.optimizer, lambda step: 1 - step / self.trainer.estimated_stepping_batches)
        return [{"scheduler": decay, "interval": "step"}]

    def training_step(self, x: Tensor) -> Any:
        return super().training_step(x) * self.global_step / self.trainer.estimated_stepping_batches


class TrainsOnlyHead(Net):
    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.head.parameters(), RATE)


def stop_at(step: int) -> Any:
    def check(trainer: Any, *_: Any) -> None:
        trainer.should_stop |= trainer.global_step >= step

    return LambdaCallback(on_train_batch_end=check)


@pytest.mark.parametrize(
    ("script", "warnings"),
    [
        (Unfreezes, set()),
        (UnfreezesWithScheduler, {"schedule_is_local"}),
        (UnfreezesByHand, set()),
        (WarmsUp, {"schedule_is_local"}),
        (TwoSchedulers, {"schedule_is_local"}),
        (Ramps, set()),
        (TrainsOnlyHead, {"parameters_not_trained"}),
    ],
)
def test_a_lone_learner_ends_with_the_weights_of_its_script(
    run: SyncerRun, script: type[Net], warnings: set[str]
) -> None:
    alone = script().fit(None).state_dict()
    torch.testing.assert_close(script().fit(run.address).state_dict(), alone)
    assert warnings_of(run).keys() == warnings
    torch.testing.assert_close(load_file(run.directory / "model.safetensors"), dict(alone))


def test_a_learner_that_restarts_after_the_unfreezing_trains_the_backbone(run: SyncerRun) -> None:
    Unfreezes().fit(run.address, stop_at(34), stop_run=False)
    assert Unfreezes().fit(run.address, stop_at(1)).backbone.weight.grad is not None


def test_a_local_scheduler_steps_when_the_run_ends_an_epoch(run: SyncerRun) -> None:
    Net().fit(run.address, stop_at(6), stop_run=False)  # the next learner's first epoch is cut short
    net = TwoSchedulers().fit(run.address, stop_at(15))
    assert net.lr_schedulers()[1].last_epoch == 1


def test_an_optimizer_with_stale_parameters_is_refused(run: SyncerRun) -> None:
    class ReplacesHead(Net):
        def on_fit_start(self) -> None:
            self.head = nn.Linear(8, 1)

    with raises_with(SettingError, "head.weight", "no optimizer"):
        ReplacesHead().fit(run.address)


@pytest.mark.parametrize(
    "train_backbone",
    [
        lambda trainer, net: trainer.optimizers[0].add_param_group({"params": net.backbone.parameters()}),
        lambda _, net: torch.optim.SGD(net.backbone.parameters(), RATE).step(),
    ],
    ids=["a new group", "a new optimizer"],
)
def test_a_parameter_that_was_left_out_cannot_be_trained_later(
    run: SyncerRun, train_backbone: Callable[..., None]
) -> None:
    def begin_epoch(trainer: Any, net: Net) -> None:
        if trainer.current_epoch == 1:
            train_backbone(trainer, net)

    with raises_with(SettingError, "backbone.weight", "frozen"):
        TrainsOnlyHead().fit(run.address, LambdaCallback(on_train_epoch_start=begin_epoch), max_epochs=100)


@pytest.mark.parametrize("is_timed", [False, True])
def test_a_script_without_a_length_trains_until_it_stops(run: SyncerRun, *, is_timed: bool) -> None:
    steps = RunSettings.steps + 10
    timer = Timer({"hours": 1})

    def use_up_time(trainer: Any, *_: Any) -> None:
        timer._offset = 3600 * (trainer.global_step >= steps)

    callbacks = [LambdaCallback(on_train_batch_end=use_up_time), timer] if is_timed else [stop_at(steps)]
    net = Net().fit(run.address, *callbacks, max_epochs=-1)
    assert net.global_step == steps
    assert not warnings_of(run)
    torch.testing.assert_close(load_file(run.directory / "model.safetensors"), dict(net.state_dict()))


def test_sigterm_ends_the_wait_for_other_learners(run: SyncerRun) -> None:
    def terminate() -> None:
        wait_for(
            lambda: (latest := run.leader.status.latest) and "1 of 2" in str(latest.run.start_wait), "the learner waits"
        )
        os.kill(os.getpid(), signal.SIGTERM)

    run.stop()
    run.start(wait_for=2)
    with ThreadPoolExecutor() as pool:
        pool.submit(terminate)
        with pytest.raises(SystemExit, match="143"):
            Net().fit(run.address)


CLI_SCRIPT = """
import json, sys, time, torch
from pathlib import Path
from lightning.pytorch import LightningModule
from lightning.pytorch.cli import LightningCLI

copy, data, steps = sys.argv.pop(1), Path("data.txt"), []

class Net(LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 8)
    def prepare_data(self):
        if not data.exists():
            data.touch()
            while not Path("second").exists():
                time.sleep(0.05)
            time.sleep(3)
            data.write_text(json.dumps(list(range(200))))
    def train_dataloader(self):
        return torch.utils.data.DataLoader(json.loads(data.read_text()))
    def training_step(self, row):
        time.sleep(0.03)
        steps.append([row.item(), self.global_step / self.trainer.estimated_stepping_batches])
        return self.layer(row / 200).square().mean()
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())

if copy == "learner-2":
    while not data.exists():
        time.sleep(0.05)
    Path("second").touch()
LightningCLI(Net, trainer_defaults={"max_epochs": 2, "accumulate_grad_batches": 2, "barebones": True})
Path(f"steps-{copy}.json").write_text(json.dumps(steps))
"""


@pytest.mark.timeout(600)
@pytest.mark.parametrize("copies", [2, 1], ids=["both under up", "one under learner"])
def test_two_copies_of_a_cli_that_downloads_its_data_and_does_not_shuffle(tmp_path: Path, copies: int) -> None:
    (tmp_path / "train.py").write_text(CLI_SCRIPT)
    port = free_port()
    command = ["--", sys.executable, "train.py", "{learner}", "fit"]
    options = ["--device", "cpu", "--learners", str(copies), "--wait-for", "2", "--broker-port", str(port)]
    with ExitStack() as stack:
        processes = [stack.enter_context(Process(tmp_path, "up", *options, *command))]
        if copies == 1:
            learner = ["learner", "--broker", f"tcp://127.0.0.1:{port}", "--name", "learner-2"]
            processes.append(stack.enter_context(Process(tmp_path, *learner, *command)))
        for each in processes:
            assert each.wait(5 * START_SECONDS) == 0, each.output
    assert (tmp_path / "config.yaml").exists()
    assert not (tmp_path / "_diloco").exists()
    first, second = (json.loads((tmp_path / f"steps-learner-{copy}.json").read_text()) for copy in (1, 2))
    assert {row for row, _ in first + second} == set(range(200))
    assert sum(one[0] == other[0] for one, other in zip(first, second, strict=False)) < 10
    assert [first[-1][1], second[-1][1]] == pytest.approx([1, 1], abs=0.1)


def test_only_a_restarted_cli_may_overwrite_its_config(run: SyncerRun, monkeypatch: pytest.MonkeyPatch) -> None:
    def fit() -> None:
        parser = LightningArgumentParser()
        Net().fit(run.address, SaveConfigCallback(parser, parser.parse_args([])), stop_at(1))

    Path("config.yaml").touch()
    with raises_with(RuntimeError, "config.yaml"):
        fit()
    monkeypatch.setenv(RESTART_VARIABLE, "1")
    fit()
