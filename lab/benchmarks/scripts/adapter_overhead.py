"""Cost of the callbacks of `adapters/`, relative to the same trainers with bare calls of session.step().

    .venv/bin/python lab/benchmarks/scripts/adapter_overhead.py [--steps 300]

A GPT-2 of 10 M parameters trains in a run, 64 tokens per step, on one thread. Blocks of two steps with the callback
alternate with blocks in which the same trainer only calls session.step(). Prints medians of CPU time: for each kind of
step, and for the callback's overhead over session.step() alone.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Callable
from functools import partial
from statistics import median
from typing import Any

import torch
import transformers
from decoupled_diloco import attach
from decoupled_diloco.adapters import huggingface, lightning
from diloco_lab.benchmarks.processes import Processes
from lightning.pytorch import LightningModule, Trainer

BLOCK, TOKENS, FOR_EVER = 2, 64, 10**6


class Blocks:
    """Chooses how a step ends, and measures it."""

    def __init__(self, steps: int) -> None:
        self._left, self._began = steps, time.thread_time()
        self._step_seconds, self._end_seconds = ({True: list[float](), False: list[float]()} for _ in range(2))
        self.adapted = True

    def end_step(self, adapted: Callable[[], object], bare: Callable[[], object]) -> bool:
        """End a step in one of these ways. Returns whether to make another one."""
        ends = time.thread_time()
        (adapted if self.adapted else bare)()
        ended = time.thread_time()
        self._step_seconds[self.adapted].append(ended - self._began)
        self._end_seconds[self.adapted].append(ended - ends)
        self._left, self._began = self._left - 1, ended
        self.adapted = self._left // BLOCK % 2 == 0
        return self._left > 0

    def report(self, library: str) -> None:
        adapted, bare = (median(self._step_seconds[which]) for which in (True, False))
        added = median(self._end_seconds[True]) - median(self._end_seconds[False])
        print(f"{library:10}{bare * 1e3:9.1f} ms{adapted * 1e3:9.1f} ms{added * 1e6:9.0f} us", flush=True)


class InTrainer(huggingface.DilocoCallback):
    def __init__(self, address: str, steps: int) -> None:
        super().__init__(address)
        self.blocks = Blocks(steps)

    def on_step_end(self, args: Any, state: Any, control: Any, **more: Any) -> None:
        adapted = partial(super().on_step_end, args, state, control, **more)
        control.should_training_stop = not self.blocks.end_step(adapted, lambda: self.session.step(tokens=TOKENS))


class InLightning(lightning.DilocoCallback):
    def __init__(self, address: str, steps: int) -> None:
        super().__init__(address)
        self.blocks = Blocks(steps)

    def on_train_batch_end(self, trainer: Any, *more: Any) -> None:
        session: Any = self.session
        adapted = partial(super().on_train_batch_end, trainer, *more)
        trainer.should_stop = not self.blocks.end_step(adapted, lambda: session.step(tokens=TOKENS))


class Module(LightningModule):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.model = model()

    def training_step(self, batch: Any, _: int) -> Any:
        return self.model(**batch).loss

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.AdamW(self.parameters(), fused=True)
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, FOR_EVER)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


def model() -> Any:
    config = transformers.GPT2Config(
        vocab_size=256, n_positions=TOKENS, n_embd=320, n_layer=8, n_head=5, bos_token_id=None, eos_token_id=None
    )
    return transformers.GPT2LMHeadModel(config)


def rows() -> Any:
    tokens = torch.randint(256, (10_000, TOKENS))
    return [{"input_ids": row, "labels": row} for row in tokens]


def with_trainer(address: str, steps: int) -> Blocks:
    callback = InTrainer(address, steps)
    arguments = transformers.TrainingArguments(
        output_dir=tempfile.gettempdir(),
        max_steps=FOR_EVER,
        per_device_train_batch_size=1,
        save_strategy="no",
        report_to="none",
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(model(), arguments, train_dataset=rows(), callbacks=[callback])
    attach(trainer)
    trainer.train()
    return callback.blocks


def with_lightning(address: str, steps: int) -> Blocks:
    callback = InLightning(address, steps)
    Trainer(
        max_steps=FOR_EVER,
        accelerator="cpu",
        devices=1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        callbacks=[callback],
    ).fit(Module(), torch.utils.data.DataLoader(rows()))
    return callback.blocks


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=300, help="steps per library (default %(default)s)")
    given = parser.parse_args()
    torch.set_num_threads(1)
    print(f"{'':10}{'session':>12}{'callback':>12}{'added':>12}")
    for library, train in {"Trainer": with_trainer, "Lightning": with_lightning}.items():
        with Processes() as children:
            _, port = children.start_broker()
            address = f"tcp://127.0.0.1:{port}"
            children.start_diloco(
                "syncer",
                "syncer",
                *("--broker", address),
                "--own-model",
                *("--dir", children.folder / "run"),
                *("--steps", FOR_EVER),
                *("--checkpoint-every", 0),
            )
            train(address, given.steps).report(library)


if __name__ == "__main__":
    main()
