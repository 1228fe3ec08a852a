from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import nullcontext
from itertools import islice
from pathlib import Path
from typing import Any

import decoupled_diloco
import pytest
import torch
import transformers
from decoupled_diloco.adapters.huggingface import DilocoCallback
from decoupled_diloco.common.errors import DilocoError, SettingError
from decoupled_diloco.common.net.messages import LAST_DELTA, Delta, Goodbye
from decoupled_diloco.learner.session import Session
from deployment import deployed
from facts import raises_with
from lockstep import STEPS, Lockstep
from manual_syncer import ManualSyncer
from safetensors.torch import load_file
from transport import running_broker

pytestmark = [pytest.mark.extras, pytest.mark.filterwarnings("default")]
LENGTH, ROWS, ACCUMULATED, RATE = 12, 4, 2, 1e-2


def gpt2() -> Any:
    torch.manual_seed(0)
    config = transformers.GPT2Config(
        vocab_size=32, n_positions=LENGTH, n_embd=16, n_layer=1, n_head=2, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0
    )
    return transformers.GPT2LMHeadModel(config)


class Rows(torch.utils.data.IterableDataset[dict[str, torch.Tensor]]):
    """Endless random sentences."""

    def __iter__(self) -> Iterator[dict[str, torch.Tensor]]:
        made = torch.Generator().manual_seed(1)
        while True:
            tokens = torch.randint(0, 32, (LENGTH,), generator=made)
            # The first label has no predecessor, and whether the Trainer counts it depends on the model.
            labels = tokens.index_fill(0, torch.tensor([0]), -100)
            yield {"input_ids": tokens, "labels": labels}


class BeforeSteps(transformers.TrainerCallback):  # type: ignore[misc]
    def __init__(self, joined: DilocoCallback, rounds: Lockstep) -> None:
        self.joined, self.rounds = joined, rounds

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        self.rounds.before(self.joined.session)


class StopAfter(transformers.TrainerCallback):  # type: ignore[misc]
    def __init__(self, steps: int) -> None:
        self.steps = steps

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        control.should_training_stop |= state.global_step >= self.steps


def trainer(folder: Path, *callbacks: Any, dataset: Any = None, model: Any = None, **more: Any) -> Any:
    rows: dict[str, Any] = {
        "max_steps": 100,
        "per_device_train_batch_size": ROWS,
        "gradient_accumulation_steps": ACCUMULATED,
        "learning_rate": RATE,
        "lr_scheduler_type": "constant",
        "save_strategy": "no",
        "report_to": "none",
        "use_cpu": True,
        "disable_tqdm": True,
        "logging_steps": 1,
    }
    args = transformers.TrainingArguments(output_dir=str(folder), **(rows | more))
    made = transformers.Trainer(
        model or gpt2(),
        args,
        train_dataset=dataset or Rows(),
        eval_dataset=[next(iter(Rows()))],
        callbacks=[*callbacks],
    )
    decoupled_diloco.attach(made)
    return made


def train_by_hand(address: str, rounds: Lockstep, *, bf16: bool) -> Any:
    """The same training in a loop of one's own."""
    model = gpt2()
    optimizer = torch.optim.AdamW(model.parameters(), lr=RATE, weight_decay=0, fused=True)  # as the Trainer makes it
    batches = iter(torch.utils.data.DataLoader(Rows(), batch_size=ROWS))
    items = torch.tensor(ACCUMULATED * ROWS * (LENGTH - 1))
    with decoupled_diloco.join(model, optimizer, address=address, name="me") as session:
        while True:
            rounds.before(session)
            for _ in range(ACCUMULATED):
                with torch.autocast("cpu", torch.bfloat16) if bf16 else nullcontext():
                    loss = model(**next(batches), num_items_in_batch=items).loss
                loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            if not session.step(tokens=ACCUMULATED * ROWS * LENGTH):
                return model


@pytest.mark.parametrize("bf16", [pytest.param(False, marks=pytest.mark.smoke), True])
def test_a_trainer_ends_with_the_same_model_as_a_loop_of_one_s_own(
    broker: str, syncer: ManualSyncer, tmp_path: Path, *, bf16: bool
) -> None:
    joined = DilocoCallback(broker, name="me")
    adapted = trainer(tmp_path, joined, BeforeSteps(joined, Lockstep(syncer)), bf16=bf16, optim="adamw_torch_fused")
    result = adapted.train()
    assert result.global_step == STEPS + 1, "the run's end ends training"
    assert joined.session.finished
    counted = (joined.session.local_steps, joined.session.adapter.tokens)
    assert counted == (STEPS + 1, (STEPS + 1) * ACCUMULATED * ROWS * LENGTH), "batches that accumulate are one step"
    assert syncer.wait_for(Goodbye)[0].reason == "finished"

    with running_broker() as address, ManualSyncer(address, syncer.settings) as other:
        model = train_by_hand(address, Lockstep(other), bf16=bf16)
    assert other.model_hash == syncer.model_hash
    for (name, mine), theirs in zip(adapted.model.named_parameters(), model.parameters(), strict=True):
        assert torch.equal(mine, theirs), name


def test_the_session_sees_the_learning_rate_of_the_step(
    broker: str, syncer: ManualSyncer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    joined, used, seen = DilocoCallback(broker, name="me"), list[float](), list[float]()
    adapted = trainer(
        tmp_path, joined, BeforeSteps(joined, Lockstep(syncer)), lr_scheduler_type="linear", warmup_steps=50
    )

    def step(session: Session, **more: Any) -> bool:
        seen.append(adapted.optimizer.param_groups[0]["lr"])
        return of_session(session, **more)

    of_session = Session.step
    monkeypatch.setattr(Session, "step", step)
    adapted.create_optimizer()
    adapted.optimizer.register_step_post_hook(lambda optimizer, *_: used.append(optimizer.param_groups[0]["lr"]))
    adapted.train()
    assert len(used) == STEPS + 1
    assert seen == used


@pytest.mark.parametrize(("error", "reason"), [(OSError, "failed"), (KeyboardInterrupt, "stopped")])
def test_a_trainer_that_fails_leaves_the_run(
    broker: str, syncer: ManualSyncer, tmp_path: Path, error: type[BaseException], reason: str
) -> None:
    class Broken(Rows):
        def __iter__(self) -> Iterator[dict[str, torch.Tensor]]:
            yield from islice(super().__iter__(), 2 * ACCUMULATED * ROWS)
            raise error

    adapted = trainer(tmp_path, DilocoCallback(broker), dataset=Broken())
    with pytest.raises(error):
        adapted.train()
    assert syncer.wait_for(Goodbye)[0].reason == reason


def test_sigterm_uploads_last_deltas_and_exits_with_143(broker: str, syncer: ManualSyncer, tmp_path: Path) -> None:
    class Evicted(transformers.TrainerCallback):  # type: ignore[misc]
        def on_step_begin(self, *_: Any, **__: Any) -> None:
            signal.raise_signal(signal.SIGTERM)

    with pytest.raises(SystemExit) as raised:
        trainer(tmp_path, DilocoCallback(broker), Evicted(), save_strategy="epoch").train()
    assert raised.value.code == 143
    assert {delta.fragment for delta in syncer.all_of(Delta, attempt=LAST_DELTA)} == {0, 1}


def test_a_wrong_address_is_one_message(tmp_path: Path) -> None:
    with (
        deployed(join_timeout_seconds=0.5),
        pytest.raises(DilocoError, match=r"^no syncer answered at tcp://127.0.0.1:9 [^\n]*$"),
    ):
        trainer(tmp_path, DilocoCallback("tcp://127.0.0.1:9")).train()


def test_a_trainer_with_two_callbacks_is_refused(broker: str, syncer: ManualSyncer, tmp_path: Path) -> None:
    joined = DilocoCallback(broker)
    for second in (joined, DilocoCallback(broker)):
        with pytest.raises(DilocoError, match=r"^this Trainer has two DilocoCallbacks; [^\n]*$"):
            trainer(tmp_path, joined, second).train()
    assert not syncer.heard


def test_a_trainer_without_steps_is_refused(tmp_path: Path) -> None:
    joined = DilocoCallback("tcp://127.0.0.1:9")
    with raises_with(SettingError, "max_steps", "num_train_epochs"):
        trainer(tmp_path, joined, dataset=[next(iter(Rows()))], max_steps=-1, num_train_epochs=0).train()


class Seen(transformers.TrainerCallback):  # type: ignore[misc]
    """The learning rate of each step, and the first weight in each evaluation and as each step begins."""

    def __init__(self) -> None:
        self.rates: list[float] = []
        self.evaluated: list[float] = []
        self.trained: list[float] = []

    def on_pre_optimizer_step(self, *_: Any, optimizer: Any, **__: Any) -> None:
        self.rates.append(optimizer.param_groups[0]["lr"])

    def on_evaluate(self, *_: Any, model: Any, **__: Any) -> None:
        self.evaluated.append(model.transformer.wte.weight[0, 0].item())

    def on_step_begin(self, *_: Any, model: Any, **__: Any) -> None:
        self.trained.append(model.transformer.wte.weight[0, 0].item())


@pytest.mark.parametrize("changes", [{"steps": 1000, "start_step": 500}])
def test_the_schedule_follows_the_run(broker: str, syncer: ManualSyncer, tmp_path: Path) -> None:
    """Half of the run is over when this learner joins. The script's schedule takes one step for ten of the run."""
    seen = Seen()
    trainer(tmp_path, DilocoCallback(broker), seen, StopAfter(4), lr_scheduler_type="linear").train()
    assert seen.rates == pytest.approx([RATE / 2 * ramp / 20 for ramp in (1, 2, 3, 4)])


@pytest.mark.parametrize("changes", [{"steps": 1000, "start_step": 250}])
def test_the_schedule_of_a_longer_script_is_scaled(broker: str, syncer: ManualSyncer, tmp_path: Path) -> None:
    """The learner joins after a quarter of the run, in the middle of a warm-up that takes half of it."""
    seen = Seen()
    schedule: dict[str, Any] = {"max_steps": 100_000, "lr_scheduler_type": "linear", "warmup_steps": 50_000}
    trainer(tmp_path, DilocoCallback(broker), seen, StopAfter(1), **schedule).train()
    assert seen.rates == pytest.approx([RATE / 2 / 20])


def test_samples_are_counted_if_the_inputs_are_not_tokens(broker: str, syncer: ManualSyncer, tmp_path: Path) -> None:
    class Regression(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.linear = torch.nn.Linear(3, 1)

        def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
            return {"loss": torch.nn.functional.mse_loss(self.linear(x), labels)}

    # Each epoch ends with a step of a single, incomplete batch.
    rows = [{"x": torch.ones(3), "labels": torch.ones(1)}] * (ACCUMULATED * ROWS + 3)
    joined = DilocoCallback(broker)
    trainer(tmp_path, joined, StopAfter(4), dataset=rows, model=Regression()).train()
    assert (joined.session.local_steps, joined.session.adapter.tokens) == (4, 2 * len(rows))


def test_evaluations_are_of_the_local_weights_while_nothing_is_merged(
    broker: str, syncer: ManualSyncer, tmp_path: Path
) -> None:
    seen = Seen()
    adapted = trainer(tmp_path, DilocoCallback(broker), seen, StopAfter(3), eval_strategy="steps", eval_steps=1)
    adapted.train()
    assert seen.evaluated == [*seen.trained[1:], adapted.model.transformer.wte.weight[0, 0].item()]
    assert len(set(seen.evaluated)) == 3


def test_a_checkpoint_has_the_weights_of_its_evaluation_or_else_the_global_ones(
    broker: str, syncer: ManualSyncer, tmp_path: Path
) -> None:
    seen = Seen()
    intervals = {"eval_strategy": "steps", "eval_steps": 2, "save_strategy": "steps", "save_steps": 1}
    trainer(tmp_path, DilocoCallback(broker), seen, StopAfter(3), **intervals).train()
    files = sorted(tmp_path.rglob("checkpoint-*/model.safetensors"))
    saved = [load_file(file)["transformer.wte.weight"][0, 0].item() for file in files]
    assert saved == [seen.trained[0], seen.evaluated[0], seen.trained[0]], "nothing was merged"
    assert seen.evaluated[0] != seen.trained[0]


def test_padding_is_not_counted(broker: str, syncer: ManualSyncer, tmp_path: Path) -> None:
    class Padded(Rows):
        def __iter__(self) -> Iterator[dict[str, torch.Tensor]]:
            mask = (torch.arange(LENGTH) < LENGTH - 5).long()
            return ({**row, "attention_mask": mask} for row in super().__iter__())

    joined = DilocoCallback(broker)
    adapted = trainer(tmp_path, joined, StopAfter(2), dataset=Padded())
    adapted.train()
    assert joined.session.adapter.tokens == 2 * ACCUMULATED * ROWS * (LENGTH - 5)


def test_a_step_that_a_gradient_scaler_skips_is_no_step(broker: str, syncer: ManualSyncer, tmp_path: Path) -> None:
    """As with fp16 on a GPU. The first scales overflow."""
    skipped: list[bool] = []

    class Skips(transformers.TrainerCallback):  # type: ignore[misc]
        def on_step_end(self, *_: Any, **__: Any) -> None:
            skipped.append(adapted.accelerator.optimizer_step_was_skipped)

    joined = DilocoCallback(broker)
    adapted = trainer(tmp_path, joined, Skips(), StopAfter(6), max_grad_norm=0, optim="adamw_torch")
    adapted.accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=2.0**127, backoff_factor=2.0**-32)
    adapted.train()
    made = skipped.count(False)
    assert 0 < made < 6
    assert (joined.session.local_steps, joined.session.adapter.tokens) == (made, made * ACCUMULATED * ROWS * LENGTH)


def test_training_again_after_an_error_in_an_evaluation_begins_with_the_run_s_weights(
    broker: str, syncer: ManualSyncer, tmp_path: Path
) -> None:
    class FailsOnce(transformers.TrainerCallback):  # type: ignore[misc]
        failed = False

        def on_prediction_step(self, *_: Any, **__: Any) -> None:
            if not self.failed:
                self.failed = True
                raise OSError("the disk is gone")

    seen = Seen()
    adapted = trainer(tmp_path, DilocoCallback(broker), seen, FailsOnce(), StopAfter(1), eval_strategy="steps")
    with pytest.raises(OSError, match="the disk is gone"):
        adapted.train()
    adapted.train()
    first, second = seen.trained
    assert first == second != seen.evaluated[0], "nothing was merged, so the first step's update is gone"
