"""A learner that restarts continues exactly where it stopped."""

from __future__ import annotations

import os
import random
import resource
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from decoupled_diloco.common.config import TaskSettings
from decoupled_diloco.common.net.messages import SyncerHeartbeat
from decoupled_diloco.recipes.main import train
from decoupled_diloco.recipes.saved_state import SavedState
from decoupled_diloco.recipes.state_file import StateFile, read_state
from decoupled_diloco.recipes.task import Batch, Task
from decoupled_diloco.recipes.text_task import TextTask
from logged import logged
from lone_session import Lone
from old_torch import needs_muon
from simulated_gpu.controls import MODE
from torch import nn
from torch.distributed.checkpoint.state_dict_loader import load
from torch.distributed.checkpoint.state_dict_saver import save

TASK = TaskSettings(layers=1, width=32, sequence_length=8, batch_sequences=2)
TEXT = TextTask(TASK, Path(__file__))
MUON = TextTask(replace(TASK, inner_optimizer="muon"), TEXT.path)
GPU = [pytest.mark.gpu, pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")]


class PlainGenerator(TextTask):
    def batches(self, seed: int, name: str, incarnation: int) -> Iterator[Batch]:
        yield from super().batches(seed, name, incarnation)


def reach(lone: Lone, step: int) -> None:
    lone.mailbox.post_heartbeat(
        SyncerHeartbeat(run="r", term=1, state="running", t=step, steps=5000, step_seconds=0, syncer=1), 0
    )


def live(place: Path, steps: int, task: Task = TEXT, model: nn.Module | None = None, at: int = 0) -> Lone:
    """Start a built-in learner at the global step `at`, train, and stop it."""
    model, stop = model or task.model(0), threading.Event()
    lone = Lone(model, optimizers := task.optimizers(model))
    reach(lone, at)
    stop.set()
    with closing(SavedState()) as saved:
        saved.open(place, "me", task, 0)
        batches = saved.restore(lone.session, task)
        for _ in range(steps):
            train(lone.session, task, model, optimizers, batches, saved=saved, stop=stop)
        saved.save(lone.session, batches)
    return lone


@pytest.mark.parametrize("task", [TEXT, pytest.param(MUON, marks=needs_muon), PlainGenerator(TASK, TEXT.path)])
def test_restarts_do_not_change_a_bit_of_the_training(tmp_path: Path, task: Task) -> None:
    undisturbed, restarted = task.model(0), task.model(0)
    live(tmp_path / "a", 6, task, undisturbed)
    assert [live(tmp_path / "b", 2, task, restarted).session.adapter.total_steps for _ in range(3)] == [2, 4, 6]
    torch.testing.assert_close(restarted.state_dict(), undisturbed.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("damage", "change", "reason"),
    [
        (lambda data: data[:-100], {}, "damaged"),
        (lambda data: data[:-1] + bytes([data[-1] ^ 1]), {}, "wrong checksum"),
        (lambda data: data.replace(b"total_steps", b"total_stops"), {}, "wrong checksum"),
        (bytes, {"task": TextTask(replace(TASK, inner_lr=0.1), TEXT.path)}, "different settings"),
        (bytes, {"task": TextTask(TASK, Path(os.__file__))}, "different --data"),
        (bytes, {"at": 1101}, "stale"),
    ],
)
def test_an_unusable_state_gives_a_warning_and_a_fresh_start(
    tmp_path: Path, damage: Callable[[bytes], bytes], change: dict[str, Any], reason: str
) -> None:
    live(tmp_path, 1)
    (file,) = tmp_path.rglob("*.safetensors")
    file.write_bytes(damage(file.read_bytes()))
    with logged(tmp_path) as events:
        assert live(tmp_path, 1, **change).session.adapter.total_steps == 1
        assert reason in events("state_ignored")[0]["message"]
    assert read_state(file)["batches"]["count"] == 1


def test_a_failed_save_keeps_the_previous_state_and_training_continues(tmp_path: Path) -> None:
    live(tmp_path, 1)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    with logged(tmp_path) as events:
        resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, limits[1]))
        try:
            assert live(tmp_path, 2).session.adapter.total_steps == 3
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        assert live(Path(os.devnull), 2).session.adapter.total_steps == 2
        assert len(events("state_not_saved")) == 2
    assert {path.name for path in tmp_path.glob("*/*/*")} == {"lock", "state.safetensors"}
    assert live(tmp_path, 1).session.adapter.total_steps == 2


def test_replicas_take_the_newest_state_that_no_other_holds(tmp_path: Path) -> None:
    value = torch.zeros(())
    with closing(StateFile(tmp_path, "r")) as first, closing(StateFile(tmp_path, "r")) as second:
        for file in (first, second):
            file.save(lambda: {"value": value}, 0)
            value.add_(1)  # training continues during the write
    os.utime(first.path, (0, 0))
    files = [StateFile(tmp_path, "r") for _ in range(3)]
    assert [read_state(file.path)["value"] if file.path.exists() else None for file in files] == [1, 0, None]
    for file in files:
        file.discard()
        file.close()
    assert not list(tmp_path.iterdir())


# --- own loops --------------------------------------------------------------------------------------------------------
class Loop(Lone):
    """A late joiner with two optimizers and an unused layer, which draws from all global generators."""

    def __init__(self, model: nn.Sequential | None = None, kind: Any = torch.optim.AdamW) -> None:
        self.model = deepcopy(model) or nn.Sequential(*(nn.Linear(3, 3) for _ in range(3)))
        self.optimizers = [torch.optim.SGD(self.model[0].parameters(), momentum=0.9), kind(self.model[1:].parameters())]
        super().__init__(self.model, self.optimizers, t=150)

    def train(self, steps: int) -> Loop:
        for _ in range(steps):
            self.model.zero_grad()
            inputs = torch.randn(3, device=self.model[0].get_parameter("bias").device)
            self.model[:2](inputs + random.random() + np.random.rand()).square().sum().backward()  # noqa: NPY002
            for optimizer in self.optimizers:
                optimizer.param_groups[0]["lr"] = 0.1 * self.session.adapter.ramp
                optimizer.step()
            self.session.step(1)
        return self


@pytest.mark.filterwarnings("ignore:torch.distributed is", "ignore:TypedStorage")
@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=GPU)])
@pytest.mark.parametrize("library", ["torch.save", "distributed"])
def test_a_restored_session_trains_as_the_original(tmp_path: Path, library: str, device: str) -> None:
    if (library, device, MODE) == ("distributed", "cuda", "mps"):
        pytest.skip("torch.distributed.checkpoint pins memory for every device that is named cuda")
    original, path = Loop(Loop().model.to(device)).train(3), tmp_path / "state"
    restored = Loop(original.model)
    if library == "distributed":
        save({"session": original.session}, checkpoint_id=path)
        original.train(3)
        load({"session": restored.session}, checkpoint_id=path)
    else:
        torch.save(original.session.state_dict(), path)
        original.train(3)
        assert restored.session.load_state_dict(torch.load(path, weights_only=True))
    torch.testing.assert_close(restored.train(3).model.state_dict(), original.model.state_dict(), rtol=0, atol=0)
    assert len(restored.optimizers[1].state) == len(original.optimizers[1].state) == 2, "none for the unused layer"


def test_a_foreign_state_changes_nothing(tmp_path: Path) -> None:
    ahead, loop, rmsprop = Loop(), Loop(), Loop(kind=torch.optim.RMSprop)
    ahead.merge()
    states = {
        "run other": rmsprop.train(1).session.state_dict() | {"run": "other"},
        "ahead of the run": ahead.train(1).session.state_dict(),
        "different optimizer": rmsprop.train(1).session.state_dict(),
        "different model": Loop(torch.nn.Sequential(loop.model[0], loop.model[1])).train(1).session.state_dict(),
    }
    with logged(tmp_path) as events:
        for reason, state in states.items():
            assert not loop.session.load_state_dict(state)
            assert reason in events("state_ignored")[-1]["message"]
    assert not any(optimizer.state for optimizer in loop.optimizers)


def test_a_checkpoint_is_due_once_per_interval() -> None:
    loop, due = Loop(), []
    for step in (150, 199, 203, 203, 299, 300, 720, 721):
        reach(loop, step)
        due += [step] * loop.session.should_checkpoint()
    assert due == [203, 300, 720]
