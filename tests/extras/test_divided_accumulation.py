"""Both Trainers change their gradient accumulation in mid-epoch, without a wrongly scaled gradient."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import accumulating
import pytest
import transformers
from accumulating import ACCUMULATION, ROWS, STEPS, Model, peer, train
from decoupled_diloco import attach
from syncer_run import syncer_run
from waiting import wait_for

pytestmark = [pytest.mark.extras, pytest.mark.filterwarnings("default")]
both = pytest.mark.parametrize("library", ["huggingface", "lightning"])


@pytest.fixture
def address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.chdir(tmp_path)
    with syncer_run(tmp_path, open_length=True, fragments=1, overlap=1, checkpoint_every=0) as run:
        yield run.address


@pytest.mark.smoke
@both
def test_the_accumulation_follows_a_learner_that_joins_and_leaves(library: str, address: str) -> None:
    def should_stop(sizes: list[int]) -> bool:
        divided = sum(size < ACCUMULATION for size in sizes)
        if len(sizes) == 3:
            others.enter_context(peer(address))
        if divided == 10:
            others.close()
        return divided >= 10 and sizes[-1] == ACCUMULATION

    with ExitStack() as others:
        sizes = train(library, address, should_stop)
    assert min(sizes) < sizes[0] == sizes[-1] == ACCUMULATION


@both
def test_a_trainer_resumes_alone_from_the_checkpoint_of_a_divided_step(library: str, address: str) -> None:
    with peer(address):
        before = train(library, address, lambda sizes: sum(sizes) % ACCUMULATION > 0)
    after = train(library, address, lambda sizes: sizes[-2:] == [ACCUMULATION] * 2, resume=True)
    assert before[-1] < after[-1] == ACCUMULATION


@both
def test_the_ranks_of_a_ddp_learner_divide_their_accumulation_together(library: str, address: str) -> None:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    with subprocess.Popen([*torchrun, accumulating.__file__, library, address]) as mesh:
        try:
            wait_for(Path("started").exists, "the mesh trains alone", 200)
            with peer(address):
                assert mesh.wait(200) == 0
        finally:
            mesh.terminate()


@pytest.mark.parametrize("divisor", ["none", "items", "argument", "micro-batches"])
def test_a_trainer_s_own_loss_keeps_its_scale(address: str, divisor: str) -> None:
    class OwnLoss(transformers.Trainer):  # type: ignore[misc]
        def compute_loss(self, model: Any, inputs: Any, num_items_in_batch: Any) -> Any:
            divisors = {
                "none": 1,
                "items": num_items_in_batch,
                "argument": self.args.gradient_accumulation_steps,
                "micro-batches": self.current_gradient_accumulation_steps,
            }
            return (model(inputs["x"])["loss"] + 1) / divisors[divisor]

    def last_log(address: str | None) -> list[float]:
        def stop_once_divided(*_: object) -> None:
            trainer.control.should_training_stop = address is None or model.micro_batches < ACCUMULATION
            model.micro_batches = 0

        model = Model()
        model.optimizer.param_groups[0]["lr"] = 0.0
        model.optimizer.register_step_post_hook(stop_once_divided)
        batch = {"per_device_train_batch_size": 1, "gradient_accumulation_steps": ACCUMULATION}
        args = transformers.TrainingArguments(
            "out", max_steps=STEPS, logging_steps=1, label_names=["labels"], use_cpu=True, **batch
        )
        rows = [row | {"labels": [0, 1]} for row in ROWS]
        trainer = OwnLoss(model, args, train_dataset=rows, optimizers=(model.optimizer, None))
        trainer.model_accepts_loss_kwargs = True  # as for a language model, so the Trainer does not divide the loss
        attach(trainer, address, stop_run=False)
        trainer.train()
        assert trainer.state.global_step < STEPS
        return [trainer.state.log_history[-2][name] for name in ("loss", "grad_norm")]

    alone = last_log(None)
    with peer(address):
        assert last_log(address) == pytest.approx(alone)
