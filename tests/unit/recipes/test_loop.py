"""The built-in learner's loop, with a session that only counts."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from types import SimpleNamespace
from typing import cast

import pytest
import torch
from decoupled_diloco.common.config import RunSettings, TaskSettings
from decoupled_diloco.learner.session import Session
from decoupled_diloco.learner.state.timing import Progress
from decoupled_diloco.recipes import main
from decoupled_diloco.recipes.task import Batch
from decoupled_diloco.recipes.text_task import TextTask
from diloco_lab.simulator.settings import batch_tokens

TASK = TaskSettings(layers=1, width=32, sequence_length=8, batch_sequences=1, inner_lr=1e-2)


class Zeros(TextTask):
    """Always the same sequence."""

    def batches(self, seed: int, name: str, incarnation: int) -> Iterator[Batch]:
        del seed, name, incarnation
        window = torch.zeros(1, self.settings.sequence_length, dtype=torch.int64)
        return iter([(window, window)] * 10)


class Counting:
    """A session of a run that is over after three steps."""

    def __init__(self) -> None:
        self.name = "a"
        self.local_steps = 0
        self.losses: list[float] = []

    @property
    def adapter(self) -> SimpleNamespace:
        return SimpleNamespace(settings=RunSettings(), incarnation=1)

    @property
    def progress(self) -> Progress:
        return Progress(exact=float(self.local_steps), steps=3)

    @property
    def finished(self) -> bool:
        return self.local_steps >= 3

    def step(self, tokens: int, loss: float) -> bool:
        assert tokens == batch_tokens(TASK)
        self.local_steps = self.local_steps + 1
        self.losses.append(loss)
        return not self.finished


def trained(stop: threading.Event) -> Counting:
    session, task = Counting(), Zeros(TASK)
    model = task.model(seed=0)
    main.train(cast("Session", session), task, model, task.optimizers(model), stop=stop)
    return session


def test_the_loop_ends_with_the_run_and_its_loss_falls() -> None:
    session = trained(threading.Event())
    assert len(session.losses) == 3
    assert session.losses[-1] < session.losses[0]


def test_the_loop_ends_after_the_step_in_which_somebody_wished_so() -> None:
    stop = threading.Event()
    stop.set()
    assert trained(stop).local_steps == 1


def test_an_observer_of_a_learner_hears_how_it_goes(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(main, "LOG_SECONDS", 0.0)
    trained(threading.Event())
    told = capsys.readouterr().err
    assert "training step=1 steps=3 loss=5.5" in told
    assert told.count("training") == 2, "the last step is told by the session's own end"
