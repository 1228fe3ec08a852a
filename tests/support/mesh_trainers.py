"""One process of a mesh whose loop is that of another library: `python mesh_trainers.py FOLDER`, with torchrun's
environment. It writes what each way returns to FOLDER/WAY-RANK.pt.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import decoupled_diloco
import lightning.pytorch
import torch
import transformers
from accelerate import Accelerator
from decoupled_diloco import attach
from decoupled_diloco.adapters import huggingface
from decoupled_diloco.adapters import lightning as of_lightning
from decoupled_diloco.learner.session import Session
from lockstep import STEPS, Lockstep
from manual_syncer import ManualSyncer, settings
from mesh_training import RANK, run, state_of
from torch import Tensor, nn
from transport import running_broker

LENGTH, ROWS = 12, 4
TOKENS = torch.randint(0, 32, (400, LENGTH), generator=torch.Generator().manual_seed(1))


def result(session: Session | None, model: nn.Module) -> dict[str, Any]:
    assert session is not None
    return {"steps": session.local_steps, "tokens": session.adapter.tokens, "model": state_of(model)}


def with_trainer(folder: str, address: str, rounds: Lockstep | None, group: Any = None) -> dict[str, Any]:
    joined = huggingface.DilocoCallback(address, name="me", process_group=group)

    class BeforeSteps(transformers.TrainerCallback):  # type: ignore[misc]
        def on_step_begin(self, *_: Any, **__: Any) -> None:
            if rounds:
                rounds.before(joined.session)

    config = transformers.GPT2Config(vocab_size=32, n_positions=LENGTH, n_embd=16, n_layer=1, n_head=2)
    arguments = transformers.TrainingArguments(
        output_dir=folder,
        max_steps=100,
        per_device_train_batch_size=ROWS,
        save_strategy="no",
        report_to="none",
        use_cpu=True,
        disable_tqdm=True,
    )
    rows = [{"input_ids": row, "labels": row} for row in TOKENS]
    trainer = transformers.Trainer(
        transformers.GPT2LMHeadModel(config), arguments, train_dataset=rows, callbacks=[joined, BeforeSteps()]
    )
    attach(trainer)
    if group is not None:  # the ranks are separate learners
        trainer.accelerator.prepare_model = lambda model, **_: model
    trainer.train()
    return result(joined.session, trainer.model) | {"output": arguments.output_dir}


class Module(lightning.pytorch.LightningModule):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.net = small()

    def training_step(self, batch: Tensor, _: int) -> Tensor:
        return loss_of(self.net, batch)

    def configure_optimizers(self) -> Any:
        return torch.optim.AdamW(self.parameters())


def small() -> nn.Module:
    return nn.Sequential(nn.Embedding(32, 8), nn.Linear(8, 32))


def loss_of(model: nn.Module, batch: Tensor) -> Tensor:
    return nn.functional.cross_entropy(model(batch).flatten(0, 1), batch.flatten())


def with_lightning(folder: str, address: str, rounds: Lockstep | None) -> dict[str, Any]:
    joined = of_lightning.DilocoCallback(address, name="me")
    sessions = []

    class BeforeSteps(lightning.pytorch.Callback):  # type: ignore[misc]
        def on_train_batch_start(self, *_: Any) -> None:
            assert joined.session is not None
            sessions.append(joined.session)
            if rounds:
                rounds.before(joined.session)

    trainer = lightning.pytorch.Trainer(
        max_steps=100,
        accelerator="cpu",
        devices=2,
        strategy="ddp",
        callbacks=[joined, BeforeSteps()],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        default_root_dir=folder,
    )
    module = Module()
    trainer.fit(module, torch.utils.data.DataLoader(TOKENS, batch_size=ROWS))  # type: ignore[arg-type]
    return result(sessions[-1], module)


def with_accelerate(_: str, address: str, rounds: Lockstep | None) -> dict[str, Any]:
    accelerator: Any = Accelerator(cpu=True)
    model: Any = small()
    optimizer: Any = torch.optim.AdamW(model.parameters())
    batches: Any = torch.utils.data.DataLoader(TOKENS, batch_size=ROWS)  # type: ignore[arg-type]
    model, optimizer, batches = accelerator.prepare(model, optimizer, batches)
    with decoupled_diloco.join(model, optimizer, address=address, name="me") as session:
        for batch in batches:
            if rounds:
                rounds.before(session)
            accelerator.backward(loss_of(model, batch))
            optimizer.step()
            optimizer.zero_grad()
            if not session.step(tokens=batch.numel()):
                break
    return result(session, model)


def main(folder: str) -> None:
    torch.distributed.init_process_group("gloo")
    ways = {"huggingface": with_trainer, "lightning": with_lightning, "accelerate": with_accelerate}
    for name, train in ways.items():
        with run() as (address, syncer):
            found = train(folder, address, Lockstep(syncer, STEPS) if syncer else None)
        torch.save(found, Path(folder) / f"{name}-{RANK}.pt")
    own, _ = torch.distributed.new_subgroups(1)  # type: ignore[no-untyped-call]
    with running_broker() as address, ManualSyncer(address, settings()) as syncer:
        torch.save(with_trainer(folder, address, Lockstep(syncer, STEPS), own), Path(folder) / f"groups-{RANK}.pt")


if __name__ == "__main__":
    torch.set_num_threads(1)
    main(sys.argv[1])
