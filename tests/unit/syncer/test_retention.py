"""Older checkpoints, and the best evaluated model: what is kept, and what comes back."""

from __future__ import annotations

import errno
import math
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import torch
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.net.frames import split
from decoupled_diloco.common.net.messages import Update
from decoupled_diloco.common.run.evaluation import Evaluation
from decoupled_diloco.syncer.protocol.actions import RecordEvaluation
from decoupled_diloco.syncer.protocol.write_ahead import CriticalState, WriteAhead, encode_entry
from decoupled_diloco.syncer.storage import retention
from decoupled_diloco.syncer.storage.backend import open_storage
from decoupled_diloco.syncer.storage.catalog import KeptModel, Wanted, find_model, kept_models
from decoupled_diloco.syncer.storage.checkpoint import Checkpoints
from decoupled_diloco.syncer.storage.published import read_kept
from decoupled_diloco.syncer.storage.writer import CheckpointWriter
from records import bookkeeping_at
from states import PLAN, delta, fresh, merge, settings

CHECKPOINT_BYTES = 8 * sum(fragment.length for fragment in PLAN.fragments)


class StoredRun:
    """A run with one merge per step, and a checkpoint every ten steps."""

    def __init__(self, location: Path, keep_bytes: float) -> None:
        self.storage, self._keep_bytes = open_storage(location), keep_bytes
        self.model, self.step = fresh(), 0
        self.snapshots = {0: self.model.snapshot()}
        self.restart()
        self.checkpoints.write_version_zero(self.model)

    def restart(self) -> None:
        self.checkpoints = Checkpoints(self.storage, self._keep_bytes)
        self.checkpoints.log.take_over()

    def train_to(self, step: int) -> None:
        while self.step < step:
            p, self.step = self.step % PLAN.P, self.step + 1
            result = merge(self.model, p, [delta(self.model, p, torch.Generator().manual_seed(self.step))], [1.0])
            versions = {"version": result.version, "base_version": result.base_version, "digest": result.digest}
            header: dict[str, Any] = {
                "run": "tiny",
                "term": 1,
                "round_id": 0,
                "t": self.step,
                "fragment": p,
                "codec": "int4",
                **versions,
            }
            self.checkpoints.log.append(
                encode_entry(bookkeeping_at(), [(Update(**header, **split(result.payload)[0]), result.payload)])
            )
            self.snapshots[self.step] = self.model.snapshot()
            if self.step % 10 == 0:
                digests = [self.model.version_digest(p) for p in range(PLAN.P)]
                rows = bookkeeping_at(self.step, log_position=self.checkpoints.log.position, digests=tuple(digests))
                self.checkpoints.save(self.model.snapshot(), rows)

    def evaluate(self, step: int, loss: float, source: str = "") -> bool:
        evaluation = Evaluation(
            step=step, loss=loss, metric="eval_loss", source=source, versions=self.snapshots[step].versions
        )
        return self.checkpoints.record_evaluation(evaluation, self.checkpoints.log.position)

    def steps(self) -> list[int]:
        return [model.step for model in kept_models(self.storage)]

    def check(self, wanted: Wanted) -> KeptModel:
        """Restore a model, and compare it with the one that the run had at that step."""
        kept = find_model(kept_models(self.storage), wanted, "tiny")
        restored = read_kept(self.storage, settings(), kept).state
        assert all(map(torch.equal, restored.public, self.snapshots[kept.step].public))
        return kept


@pytest.mark.parametrize("room", [0, 3, 1000])
def test_older_checkpoints_span_the_run_at_growing_intervals_within_the_budget(tmp_path: Path, room: int) -> None:
    run = StoredRun(tmp_path, room * CHECKPOINT_BYTES)
    run.train_to(300)
    steps = run.steps()
    assert steps[-2:] == [290, 300]
    assert min(room, 8) <= len(steps) - 2 <= min(room, 14)
    if room:
        gaps = [after - before for before, after in pairwise([0, *steps])]
        assert steps[0] <= 200
        assert gaps[0] > 2 * gaps[-1]
    for step in steps:
        run.check(step)
    assert len(run.storage.list("log/")) <= 12  # without evaluations, the log ends at the previous checkpoint


@pytest.mark.parametrize("best_step", [0, 7, 40, 47])
def test_the_best_model_comes_back_exactly_after_restarts_and_without_any_budget(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, best_step: int
) -> None:
    monkeypatch.setattr(retention, "MAX_ENTRIES", 20)
    run = StoredRun(tmp_path, 0)
    run.train_to(best_step + 5)  # the result arrives when the model has moved on
    run.restart()
    assert run.evaluate(best_step, 2.17)
    run.train_to(100)
    run.restart()
    run.evaluate(100, 2.55)
    run.evaluate(100, 0.1, source="a-site-with-easier-data")
    run.train_to(150)
    assert run.check("best").step == best_step
    assert run.steps()[-3:] == [best_step, 140, 150]
    assert len(run.storage.list("log/")) <= 3 + 12 + 20


def test_a_slow_evaluation_is_kept_while_the_log_reaches_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "MAX_ENTRIES", 100)
    run = StoredRun(tmp_path, math.inf)
    run.train_to(100)
    assert not run.evaluate(55, 3.0)
    run.train_to(300)
    assert run.evaluate(255, 4.0)
    assert run.check("best").step == 255


def test_what_cannot_be_restored_lists_what_can(tmp_path: Path) -> None:
    run = StoredRun(tmp_path, math.inf)
    run.train_to(40)
    for wanted in (15, "best"):
        with pytest.raises(SettingError, match="10, 20, 30, 40"):
            run.check(wanted)
    *older, previous, newest = sorted(tmp_path.glob("checkpoint-*/tensors.safetensors"))
    for file in (older[0], previous, newest):
        file.write_bytes(b"damaged")
    with pytest.raises(SettingError, match=r"\b10\b.* 20"):
        run.check(10)
    with pytest.raises(SettingError, match=r"--init RUN@STEP.* 20"):
        Checkpoints(run.storage).restore(settings())
    run.check(20)


def test_a_full_disk_loses_no_checkpoint_and_not_the_best_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    run = StoredRun(tmp_path, 2 * CHECKPOINT_BYTES)
    run.train_to(59)
    before = run.steps()
    with monkeypatch.context() as patch:
        for method in ("put", "upload"):
            patch.setattr(run.storage, method, fail)
        for operation in (lambda: run.evaluate(55, 2.0), lambda: run.train_to(60)):
            with pytest.raises(OSError, match="No space"):
                operation()
    assert run.steps() == before
    run.train_to(120)
    assert run.check("best").step == 55


@pytest.mark.parametrize(("parameters", "seconds"), [(10**5, 1), (124 * 10**6, 500), (7 * 10**9, 3600)])
def test_larger_models_wait_longer_between_checkpoints(parameters: int, seconds: int) -> None:
    log = WriteAhead()
    log.note_checkpoint(step=100, now=1000.0)
    log.durable = CriticalState(t=200)
    assert not log.needs_checkpoint(parameters, 100, 1000.0 + seconds / 3)
    assert log.needs_checkpoint(parameters, 100, 1000.0 + seconds)
    assert not log.needs_checkpoint(parameters, 300, 1000.0 + seconds)


def test_an_evaluation_that_no_syncer_has_read_can_be_the_best(tmp_path: Path) -> None:
    run = StoredRun(tmp_path, 0)
    run.train_to(12)
    run.evaluate(12, 0.3)
    run.train_to(20)
    unread = Evaluation(step=17, loss=0.1, metric="eval_loss", source="", versions=run.snapshots[17].versions)
    best = find_model(kept_models(run.storage, [unread]), "best", "tiny")
    assert best.evaluation == unread
    assert all(map(torch.equal, read_kept(run.storage, settings(), best).state.public, run.snapshots[17].public))


def test_a_backlog_of_evaluations_does_not_displace_the_lowest(tmp_path: Path) -> None:
    run = StoredRun(tmp_path, 0)
    run.train_to(5)
    writer = CheckpointWriter(run.checkpoints)
    with writer._changed:  # holds up the writer, as a slow checkpoint does
        for step, loss in [(3, 0.1), *[(4, 0.3)] * 200]:
            evaluation = Evaluation(
                step=step, loss=loss, metric="eval_loss", source="", versions=run.snapshots[step].versions
            )
            writer.record_evaluation(RecordEvaluation(evaluation, run.checkpoints.log.position))
    assert writer.close(60)
    assert run.check("best").step == 3
