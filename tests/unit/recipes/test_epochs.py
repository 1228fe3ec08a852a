"""The built-in learner's loop with --epochs, on real sessions in virtual time."""

from __future__ import annotations

import threading
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import torch
from decoupled_diloco.common.config import RunSettings, TaskSettings
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.recipes.main import declared_job, train
from decoupled_diloco.recipes.task import Batch, Examples, Task, schedule
from decoupled_diloco.recipes.text_task import TextTask
from scripted_run import Learner, Run

TASK = TaskSettings(batch_sequences=4)


@dataclass
class Seen:
    rows: list[int] = field(default_factory=list)
    fractions: list[float] = field(default_factory=list)
    rates: list[float] = field(default_factory=list)


def add(run: Run, rows: int, epochs: float = 1.0, data: str = "a", at: float = 0.0) -> Seen:
    seen, examples = Seen(), Examples(rows, lambda numbers: (torch.tensor(numbers),))

    class Recording(TextTask):
        def inner_step(self, model: Any, optimizers: Any, batch: Batch, *, fraction: float, **rest: Any) -> float:
            seen.rates.append(schedule(fraction, **rest))
            del model, optimizers
            seen.rows += batch[0].tolist()
            seen.fractions.append(fraction)
            learner.spend(0.1)
            return 1.0

    def script(me: Learner) -> None:
        optimizers = [torch.optim.SGD(me.model.parameters())]  # on a busy machine, the loop logs its rate
        stop = threading.Event()
        train(me.session, task, me.model, optimizers, examples=examples, stop=stop)

    task = Recording(TASK)
    job = declared_job(RunSettings(epochs=epochs), task, examples)
    learner = run.add(f"learner-{len(run.learners)}", job, script, at, data_hash=64 * data)
    return seen


def test_a_lone_learner_visits_each_row_once_per_epoch_while_its_rate_decays() -> None:
    seen = add(run := Run(1), 39, epochs=2)
    run.finish()
    assert sorted(seen.rows[:39]) == sorted(seen.rows[39:]) == list(range(39))
    assert seen.fractions == pytest.approx([step / 20 for step in range(20)])


@pytest.mark.parametrize(("rows", "epochs"), [(401, 1), (400, 0.5), (202, 1.5), (2, 1), (1, 3), (400, 1e-9)])
def test_learners_share_the_rows(rows: int, epochs: float) -> None:
    run = Run(3, compensation="off")
    team = [add(run, rows, epochs) for _ in range(3)]
    run.finish(*run.learners)
    visits = Counter(row for seen in team for row in seen.rows)
    assert len(visits) >= min(epochs, 1) * rows
    assert epochs * rows <= visits.total() <= epochs * rows + len(team) * 2 * TASK.batch_sequences


@pytest.mark.parametrize("rows", [5, 9, 13])
def test_epochs_that_end_with_a_short_step_are_divided_without_missed_or_extra_rows(rows: int) -> None:
    run = Run(2)
    team = [add(run, rows, epochs=40) for _ in range(2)]
    run.finish(*run.learners)
    visits = Counter(row for seen in team for row in seen.rows)
    assert 40 <= min(visits.values()) <= max(visits.values()) <= 44


@pytest.mark.parametrize(("compensation", "batch", "rate"), [("passes", 4, 1.0), ("auto", 2, 1 - 90 / 400)])
def test_the_batch_and_the_rate_follow_the_runs_compensation(compensation: str, batch: int, rate: float) -> None:
    run = Run(2, compensation=compensation)
    seen, _ = add(run, 1600), add(run, 1600)
    run.finish()
    assert schedule(seen.fractions[90], 90) == pytest.approx(rate, abs=0.02)
    assert len(seen.rows) == batch * len(seen.rates)
    assert seen.fractions[-1] > 0.9


@pytest.mark.parametrize(("rows", "warm_up"), [(240, 6), (2000, 20)])
def test_the_warm_up_takes_at_most_a_tenth_of_the_shared_run(rows: int, warm_up: int) -> None:
    run = Run(2)
    seen, _ = add(run, rows), add(run, rows)
    run.finish()
    assert seen.rates[:warm_up] == pytest.approx(
        [min((step + 1) / warm_up, 1 - 4 * step / rows) for step in range(warm_up)], abs=0.05
    )


@pytest.mark.parametrize("rows", [40, 100])
def test_initial_learners_with_different_data_each_see_all_of_theirs(rows: int) -> None:
    run = Run(2)
    first, second = add(run, rows), add(run, 100, data="b")
    run.finish()
    assert run.rounds.settings.steps == 25
    assert len(set(first.rows)) == rows
    assert len(set(second.rows)) >= 100 - TASK.batch_sequences  # only the pacer is sure to take the last step


def test_a_late_learner_with_other_data_of_the_same_size_takes_no_rows() -> None:
    run = Run(1)
    first, late = add(run, 200), add(run, 200, data="b", at=1.0)
    run.finish(*run.learners)
    assert sorted(first.rows) == list(range(200))
    assert len(set(late.rows)) == len(late.rows) > 100


@pytest.mark.parametrize(("size", "trained", "count"), [(9, 9, 1), (17, 17, 2), (18, 18, 3), (200, 180, 23)])
def test_an_epoch_of_text_predicts_all_training_bytes(tmp_path: Path, size: int, trained: int, count: int) -> None:
    (tmp_path / "text").write_bytes(bytes(range(size)))
    examples = TextTask(TaskSettings(sequence_length=8), tmp_path / "text").examples()
    inputs, targets = examples.batch(range(examples.count))
    assert examples.count == count
    assert set(targets.flatten().tolist()) == set(range(1, trained))
    assert torch.equal(inputs + 1, targets)


def test_a_task_has_no_epochs_by_default() -> None:
    with pytest.raises(SettingError, match="use --steps instead of --epochs"):
        Task.examples(TextTask(TaskSettings()))
