"""Slow storage, old checkpoints, a shortened run, and a mesh that reads shards and saves its state."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import mesh_long_run
import pytest
import torch
from decoupled_diloco import join
from decoupled_diloco.common.config import BrokerConfig
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.run.folder import CHECKPOINT
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.syncer.storage.catalog import FolderName, KeptModel, find_model
from decoupled_diloco.syncer.storage.checkpoint import Checkpoints
from decoupled_diloco.syncer.storage.retention import thin
from logged import logged
from ranks import results, run_ranks
from syncer_run import syncer_run
from waiting import pace, wait_for

SMALL: dict[str, Any] = {"fragments": 2, "overlap": 1}


@pytest.mark.slow
def test_a_join_outlasts_a_slow_write_of_the_initial_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write = Checkpoints.write_version_zero

    def write_slowly(*arguments: Any) -> None:
        pace(12)
        write(*arguments)

    monkeypatch.setattr(Checkpoints, "write_version_zero", write_slowly)
    with (
        syncer_run(tmp_path, **SMALL) as run,
        join(torch.nn.Linear(4, 4), None, address=run.address, join_timeout_seconds=8) as session,
    ):
        assert session.versions == (0, 0)


@pytest.mark.slow
def test_wait_for_lets_a_later_learner_bring_the_checkpoint(tmp_path: Path) -> None:
    def start_of(name: str, fraction: float) -> float:
        with join(torch.nn.Linear(4, 4), None, address=run.address, name=name, start_fraction=fraction) as session:
            return session.progress.fraction

    with logged(tmp_path) as events, syncer_run(tmp_path, steps=100, **SMALL) as run, ThreadPoolExecutor() as pool:
        run.stop()
        run.start(wait_for=2)
        far = pool.submit(start_of, "far", 0.0)
        wait_for(lambda: events("arrived"), "the first learner waits")
        assert start_of("home", 0.75) == far.result() == 0.75
        assert [each["learner"] for each in events("arrived")] == ["far", "home"]


@pytest.mark.slow
def test_ranks_stay_in_step_on_unequal_shards_and_get_their_own_state_back(tmp_path: Path) -> None:
    with syncer_run(tmp_path, steps=10_000, **SMALL) as run:
        run_ranks(mesh_long_run, tmp_path, run.address)
    first, second = results(tmp_path, "seen")
    assert len({*first["rows"], *second["rows"]}) >= 0.85 * sum(mesh_long_run.LENGTHS)
    assert len(set(first["rows"]) & set(second["rows"])) <= 2
    assert first["is_main"] == second["is_main"]
    assert any(second["is_main"])
    assert not torch.equal(first["saved"], second["saved"])
    assert all(torch.equal(rank["saved"], rank["loaded"]) for rank in (first, second))


def test_periodic_checkpoints_stay_while_they_fit_and_are_found_by_their_due_step() -> None:
    due_steps = {step + 3: step for step in range(100, 1001, 100)} | {150: 0}
    models = [
        KeptModel(
            step=step, due_step=due, versions=(step,), checkpoint=FolderName(CHECKPOINT, 1, step, 0), size_bytes=1
        )
        for step, due in sorted(due_steps.items())
    ]
    assert [each.due_step for each in thin(models, (), 9, keeps_periodic=True)] == list(range(100, 1001, 100))
    assert len(thin(models, (), 4, keeps_periodic=True)) == 5
    assert len(thin(models, (), 9)) < 10
    assert find_model(models, 200, "it").step == 203
    with pytest.raises(SettingError, match="was not kept"):
        find_model(models, 201, "it")


def test_the_default_queue_holds_two_updates_of_the_papers_largest_model() -> None:
    assert 2 * CODECS["int4"].most_bytes(12 * 2**30 // 24) < BrokerConfig.queue_mib * 2**20
