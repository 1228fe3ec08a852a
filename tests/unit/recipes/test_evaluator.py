from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

import pytest
import torch
from decoupled_diloco.common.config import TaskSettings
from decoupled_diloco.common.run.evaluation import from_evaluator
from decoupled_diloco.common.run.folder import RunFolder
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.learner.model.layout import layout_of
from decoupled_diloco.learner.model.local_model import LocalModel
from decoupled_diloco.monitor.read_status import validation
from decoupled_diloco.recipes.evaluator import Evaluator, follow
from decoupled_diloco.recipes.text_task import TextTask
from decoupled_diloco.syncer.storage.atomic_folder import write_folder
from decoupled_diloco.syncer.storage.backend import open_storage
from decoupled_diloco.syncer.storage.catalog import VersionZeroState

if TYPE_CHECKING:
    from decoupled_diloco.learner.observer import Observer

TASK = TaskSettings(layers=1, width=32, sequence_length=16)


class ScriptedRun:
    """What the evaluator sees of a run that goes through the given versions, one each time it loads."""

    def __init__(self, *versions: int) -> None:
        self._coming = list(versions)
        self.versions = (self._coming.pop(0),) * 2
        self.loaded: list[int] = []

    @property
    def finished(self) -> bool:
        return not self._coming

    @property
    def progress(self) -> SimpleNamespace:
        return SimpleNamespace(step=self.versions[0] * 10)

    @property
    def loaded_step(self) -> int:
        return self.loaded[-1] * 10

    def check(self) -> None:
        pass

    def load(self) -> tuple[int, ...]:
        loaded = self.versions
        self.loaded.append(loaded[0])
        if self._coming:
            self.versions = (self._coming.pop(0),) * 2
        return loaded


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    """Models this small are many times slower with several threads on a busy machine."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def judge(folder: Path, **more: Any) -> Evaluator:
    (folder / "text").write_bytes(bytes(range(256)) * 20)
    task = TextTask(TASK, folder / "text")
    return Evaluator(folder, task, task.model(0), 0, **more)


def judged(folder: Path, run: ScriptedRun) -> list[tuple[int, str, str]]:
    follow(cast("Observer", run), judge(folder), 0.0)
    return [(e["t"], e["part"], e["size"]) for e in RunFolder(folder).evaluations()]


def test_a_run_is_judged_in_full_at_version_zero_and_at_its_end_and_in_small_between(tmp_path: Path) -> None:
    run = ScriptedRun(0, 1, 2, 3)
    assert judged(tmp_path, run) == [
        (0, "B", "small"),
        (0, "B", "full"),
        (10, "B", "small"),
        (20, "B", "small"),
        (30, "B", "small"),
        (30, "A", "full"),
        (30, "B", "full"),
    ]
    assert run.loaded == [0, 1, 2, 3]
    competing = from_evaluator(RunFolder(tmp_path).evaluations())
    assert [(each.step, each.versions) for each in competing] == [(10 * v, (v, v)) for v in range(4)]
    assert validation(RunFolder(tmp_path).evaluations())[0] == pytest.approx(5.545177)


def test_an_evaluator_that_comes_too_late_for_version_zero_reads_it_from_the_run_s_folder(tmp_path: Path) -> None:
    """It may come from --init, and differ from what the seed makes."""
    evaluator, run = judge(tmp_path), ScriptedRun(7, 8)
    initial = TextTask(TASK, tmp_path / "text").model(1)
    plan = balanced_plan(layout_of(initial), 2)
    tensors = {f"public.{p}": LocalModel(initial, plan).vector(part) for p, part in enumerate(plan.fragments)}
    write_folder(
        open_storage(tmp_path / "global"),
        "version-0",
        {"tensors.safetensors": tensors},
        VersionZeroState.of("run", plan),
    )
    follow(cast("Observer", run), evaluator, 0.0)
    evaluations = RunFolder(tmp_path).evaluations()
    assert [row["t"] for row in evaluations] == [0, 0, 80, 80, 80]
    expected = TextTask(TASK, tmp_path / "text").evaluate(initial, "B", "full", 0)
    assert evaluations[1]["val_loss"] == pytest.approx(expected, abs=1e-6)


def test_a_late_evaluator_on_another_machine_leaves_version_zero_out(tmp_path: Path) -> None:
    assert judged(tmp_path, ScriptedRun(7, 8)) == [(80, "B", "small"), (80, "A", "full"), (80, "B", "full")]


def test_an_evaluator_that_starts_again_continues_in_the_same_record(tmp_path: Path) -> None:
    clock = iter(range(100, 1000, 5))
    first = judge(tmp_path, clock=lambda: float(next(clock)))
    first.evaluate("B", "full", 0)
    with (tmp_path / "evaluations.jsonl").open("a") as file:
        file.write('{"seconds": 9')
    second = judge(tmp_path, clock=lambda: float(next(clock)))
    assert not first.has_version_zero
    assert second.has_version_zero
    second.evaluate("B", "small", 50)
    lines = (tmp_path / "evaluations.jsonl").read_text().splitlines()
    assert [json.loads(line)["seconds"] for line in lines] == [5.0, 10.0]


def test_the_record_tells_what_an_evaluation_cost_and_what_the_text_is(tmp_path: Path) -> None:
    evaluator = judge(tmp_path)
    evaluator.evaluate("A", "small", 3)
    (row,) = RunFolder(tmp_path).evaluations()
    assert row["cpu_seconds"] >= 0
    assert row["t"] == 3
    evaluator.write_data_facts()
    facts = json.loads((tmp_path / "text.json").read_text())
    assert facts["tokens"] == 5120
    assert set(facts["baselines"]["B"]) == {"uniform", "unigram", "bigram"}
