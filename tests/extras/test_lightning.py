from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

import decoupled_diloco
import pytest
import torch
from child import output_of
from decoupled_diloco.adapters.batches import count_tokens
from decoupled_diloco.adapters.lightning import DilocoCallback
from decoupled_diloco.common.errors import DilocoError, SettingError
from decoupled_diloco.common.net.messages import LAST_DELTA, Delta, Goodbye
from decoupled_diloco.learner.model import temporary_copy
from deployment import deployed
from facts import raises_with
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lockstep import STEPS, Lockstep
from manual_syncer import ManualSyncer
from syncer_run import syncer_run
from torch import Tensor, nn
from transport import running_broker
from waiting import wait_for

pytestmark = [pytest.mark.extras, pytest.mark.filterwarnings("default")]

ACCUMULATED, ROWS, RATE = 2, 4, 1e-2
ADAPTER = "decoupled_diloco.adapters.lightning"


class Module(LightningModule):  # type: ignore[misc]
    def __init__(self, *, automatic: bool = True) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.net: Any = nn.Sequential(nn.Embedding(32, 8), nn.Linear(8, 32))
        self.automatic_optimization = automatic
        self.validated: list[float] = []

    def loss(self, batch: Tensor) -> Tensor:
        return nn.functional.cross_entropy(self.net(batch[:, :-1]).flatten(0, 1), batch[:, 1:].flatten())

    def training_step(self, batch: Tensor, place: int) -> Tensor:
        loss = self.loss(batch)
        if not self.automatic_optimization:
            self.manual_backward(loss / ACCUMULATED)
            if (place + 1) % ACCUMULATED == 0:
                optimizer = self.optimizers()
                optimizer.step()
                optimizer.zero_grad()
        return loss

    def validation_step(self, _: Tensor) -> None:
        self.validated.append(self.net[1].bias[0].item())

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.AdamW(self.parameters(), lr=RATE)
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1.0)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


def batches() -> Any:
    rows = torch.randint(0, 32, (200 * ROWS, 9), generator=torch.Generator().manual_seed(1))
    return torch.utils.data.DataLoader(rows, batch_size=ROWS)  # type: ignore[arg-type]


class BeforeSteps(Callback):  # type: ignore[misc]
    def __init__(self, joined: DilocoCallback, rounds: Lockstep) -> None:
        self.joined, self.rounds = joined, rounds

    def on_train_batch_start(self, trainer: Any, module: Any, batch: Any, place: int) -> None:
        if place % ACCUMULATED == 0:
            assert self.joined.session is not None
            self.session = self.joined.session
            self.rounds.before(self.session)


class StopAfter(Callback):  # type: ignore[misc]
    def __init__(self, batches: int) -> None:
        self.batches = batches

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, place: int) -> None:
        trainer.should_stop |= place + 1 >= self.batches


def trainer(folder: Path, *callbacks: Any, **more: Any) -> Any:
    rows: dict[str, Any] = {
        "max_steps": 100,
        "accelerator": "cpu",
        "devices": 1,
        "logger": False,
        "enable_checkpointing": False,
        "enable_progress_bar": False,
        "enable_model_summary": False,
        "num_sanity_val_steps": 0,
    }
    return Trainer(default_root_dir=folder, callbacks=[*callbacks], **(rows | more))


@pytest.mark.parametrize("automatic", [pytest.param(True, marks=pytest.mark.smoke), False])
def test_a_trainer_ends_with_the_same_model_as_a_loop_of_one_s_own(
    broker: str, syncer: ManualSyncer, tmp_path: Path, *, automatic: bool
) -> None:
    joined, module = DilocoCallback(broker, name="me"), Module(automatic=automatic)
    accumulated = {"accumulate_grad_batches": ACCUMULATED} if automatic else {}
    before = BeforeSteps(joined, Lockstep(syncer))
    adapted = trainer(tmp_path, joined, before, **accumulated)
    adapted.fit(module, batches())
    assert adapted.global_step == STEPS + 1, "the run's end ends training"
    assert syncer.wait_for(Goodbye)[0].reason == "finished"
    counted = (before.session.local_steps, before.session.adapter.tokens)
    assert counted == (STEPS + 1, (STEPS + 1) * ACCUMULATED * ROWS * 9), "batches that accumulate are one step"

    with running_broker() as address, ManualSyncer(address, syncer.settings) as other:
        model = train_by_hand(address, Lockstep(other))
    assert other.model_hash == syncer.model_hash
    for mine, theirs in zip(module.parameters(), model.parameters(), strict=True):
        assert torch.equal(mine, theirs)


def train_by_hand(address: str, rounds: Lockstep) -> Module:
    model, rows = Module(), iter(batches())
    optimizer = torch.optim.AdamW(model.parameters(), lr=RATE)
    with decoupled_diloco.join(model, optimizer, address=address, name="me") as session:
        while True:
            rounds.before(session)
            for _ in range(ACCUMULATED):
                (model.loss(next(rows)) / ACCUMULATED).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            optimizer.zero_grad()
            if not session.step(tokens=ACCUMULATED * ROWS * 9):
                return model


def test_sigterm_does_not_look_like_a_finished_run(broker: str, syncer: ManualSyncer, tmp_path: Path) -> None:
    class Evicted(Callback):  # type: ignore[misc]
        def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
            if trainer.global_step:
                signal.raise_signal(signal.SIGTERM)

    with pytest.raises(SystemExit) as raised:
        trainer(tmp_path, DilocoCallback(broker), Evicted()).fit(Module(), batches())
    assert raised.value.code == 143
    assert {delta.fragment for delta in syncer.all_of(Delta, attempt=LAST_DELTA)} == {0, 1}


@pytest.mark.parametrize(("error", "reason"), [(OSError, "failed"), (KeyboardInterrupt, "stopped")])
def test_a_trainer_that_fails_leaves_the_run(
    broker: str, syncer: ManualSyncer, monkeypatch: pytest.MonkeyPatch, error: type, reason: str
) -> None:
    class Fails(Callback):  # type: ignore[misc]
        def on_train_batch_start(self, trainer: Any, module: Any, batch: Any, place: int) -> None:
            if place == 2:
                raise error

    monkeypatch.setattr(signal, "signal", lambda *_: None)  # Lightning ignores Ctrl-C from then on
    with pytest.raises((OSError, SystemExit)):
        trainer(Path(), DilocoCallback(broker), Fails()).fit(Module(), batches())
    assert syncer.wait_for(Goodbye)[0].reason == reason


@pytest.mark.parametrize(
    ("batch", "tokens"),
    [
        ({"input_ids": torch.ones(2, 3, dtype=torch.int64), "attention_mask": torch.tensor([[1, 1, 0], [1, 0, 0]])}, 3),
        ([torch.ones(2, 3, dtype=torch.int64), torch.ones(2)], 6),
        ({"share": torch.tensor(0.5), "image": torch.ones(4, 3, 8, 8)}, 4),
    ],
    ids=["padded tokens", "tokens", "images beside a number"],
)
def test_the_tokens_of_a_batch_are_counted(batch: Any, tokens: int) -> None:
    assert count_tokens(batch) == tokens


@pytest.mark.parametrize(
    "imports", [("pytorch_lightning", ADAPTER), (ADAPTER, "pytorch_lightning")], ids=["before", "after"]
)
def test_pytorch_lightning_is_served_as_well(tmp_path: Path, imports: tuple[str, str]) -> None:
    """Its Trainer takes a callback without a list around it only if that is a Callback of its own."""
    with syncer_run(tmp_path, steps=6, fragments=2, overlap=1) as run:
        output_of(
            *(f"import {each}" for each in imports),
            "from pytorch_lightning.demos.boring_classes import BoringModel",
            "from pytorch_lightning import Trainer",
            f"joined = {ADAPTER}.DilocoCallback({run.address!r})",
            "Trainer(max_steps=10**6, accelerator='cpu', devices=1, logger=False, enable_checkpointing=False,",
            f"        callbacks=joined, default_root_dir={str(tmp_path)!r}).fit(BoringModel())",
        )
        wait_for((run.directory / "model.safetensors").exists, "the final model is written")


def test_a_wrong_address_is_one_message(tmp_path: Path) -> None:
    with (
        deployed(join_timeout_seconds=0.5),
        pytest.raises(DilocoError, match=r"^no syncer answered at tcp://127.0.0.1:9 [^\n]*$"),
    ):
        trainer(tmp_path, DilocoCallback("tcp://127.0.0.1:9")).fit(Module(), batches())


def test_the_callback_refuses_an_old_lightning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lightning.__version__", "2.3.3")
    trainer = Trainer(accelerator="cpu", barebones=True, max_steps=1, callbacks=[DilocoCallback("tcp://127.0.0.1:9")])
    with raises_with(SettingError, "lightning 2.3.3", "lightning>=2.4"):
        trainer.fit(Module(), [])


def test_a_trainer_with_two_callbacks_is_refused(tmp_path: Path) -> None:
    joined = DilocoCallback("tcp://127.0.0.1:9")
    with pytest.raises(DilocoError, match=r"^this Trainer has two DilocoCallbacks; [^\n]*$"):
        trainer(tmp_path, joined, joined).fit(Module(), batches())


def test_a_trainer_without_steps_is_refused(tmp_path: Path) -> None:
    with raises_with(SettingError, "max_steps", "max_epochs"):
        trainer(tmp_path, DilocoCallback("tcp://127.0.0.1:9"), max_steps=0).fit(Module(), batches())


@pytest.mark.parametrize(
    ("built_for", "max_steps", "frequency"),
    [("the run", -1, 1), ("max_steps", 100_000, 2), ("max_steps", 100_000, 1)],
)
@pytest.mark.parametrize("changes", [{"steps": 1000, "start_step": 500}])
def test_the_schedule_follows_the_run(
    broker: str, syncer: ManualSyncer, tmp_path: Path, *, built_for: str, max_steps: int, frequency: int
) -> None:
    """Half of the run is over when this learner joins."""
    rates: list[float] = []

    class Scheduled(Module):
        def configure_optimizers(self) -> Any:
            optimizer = torch.optim.AdamW(self.parameters(), lr=RATE)
            steps = syncer.settings.steps if built_for == "the run" else self.trainer.estimated_stepping_batches
            schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, steps // frequency)
            return [optimizer], [{"scheduler": schedule, "interval": "step", "frequency": frequency}]

        def on_before_optimizer_step(self, optimizer: Any) -> None:
            rates.append(optimizer.param_groups[0]["lr"])
            self.trainer.should_stop = len(rates) == 4

    trainer(tmp_path, DilocoCallback(broker), max_steps=max_steps, max_epochs=-1).fit(Scheduled(), batches())
    reached = [500, 501, 502, 503]
    assert rates == pytest.approx([RATE * (1 - t / 1000) * ramp / 20 for ramp, t in enumerate(reached, 1)])


@pytest.mark.parametrize(("automatic", "accumulated"), [(True, 1), (True, 2), (False, 1)])
def test_skipped_batches_are_not_counted(
    broker: str, syncer: ManualSyncer, tmp_path: Path, *, automatic: bool, accumulated: int
) -> None:
    class SkipsEvenBatches(Module):
        def training_step(self, batch: Tensor, place: int) -> Any:
            if automatic:
                return self.loss(batch) if place % 2 else None
            self.optimizers().zero_grad()
            self.manual_backward(self.loss(batch))
            if place % 2:
                self.optimizers().step()
            return None

    adapted = trainer(tmp_path, DilocoCallback(broker), StopAfter(8), accumulate_grad_batches=accumulated)
    adapted.fit(SkipsEvenBatches(automatic=automatic), batches())
    (goodbye, *_) = syncer.wait_for(Goodbye)
    assert (goodbye.local_steps, goodbye.tokens) == (4, 4 * ROWS * 9)


@pytest.mark.parametrize("min_file_bytes", [temporary_copy.MIN_FILE_BYTES, 1], ids=["in memory", "in a file"])
@pytest.mark.parametrize("is_validated", [True, False])
def test_a_checkpoint_has_the_weights_of_its_validation_or_else_the_global_ones(
    broker: str,
    syncer: ManualSyncer,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    min_file_bytes: int,
    is_validated: bool,
) -> None:
    monkeypatch.setattr(temporary_copy, "MIN_FILE_BYTES", min_file_bytes)
    module = Module()
    first = module.net[1].bias[0].item()
    saves = ModelCheckpoint(
        tmp_path, filename="saved", every_n_train_steps=None if is_validated else 3, save_on_train_epoch_end=False
    )
    adapted = trainer(
        tmp_path,
        DilocoCallback(broker),
        saves,
        StopAfter(3),
        val_check_interval=2,
        limit_val_batches=1,
        enable_checkpointing=True,
    )
    adapted.fit(module, batches(), batches())
    saved = torch.load(tmp_path / "saved.ckpt")
    assert first not in module.validated, "nothing was merged, so the local weights were validated"
    expected = module.validated[-1] if is_validated else first
    assert saved["state_dict"]["net.1.bias"][0].item() == expected
    assert module.net[1].bias[0].item() != first, "its own weights are back"
