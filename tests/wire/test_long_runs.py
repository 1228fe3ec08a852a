"""Slow storage, old checkpoints, a shortened run, and a mesh that reads shards and saves its state."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import mesh_long_run
import pytest
import torch
from decoupled_diloco import Job, join
from decoupled_diloco.common.config import BrokerConfig
from decoupled_diloco.common.errors import PeerLost, SettingError
from decoupled_diloco.common.run.folder import CHECKPOINT
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.learner.net.discovery import discover
from decoupled_diloco.learner.protocol.syncer_contact import SyncerContact
from decoupled_diloco.syncer import keep_alive
from decoupled_diloco.syncer.storage import stall
from decoupled_diloco.syncer.storage.catalog import FolderName, KeptModel, find_model
from decoupled_diloco.syncer.storage.checkpoint import Checkpoints
from decoupled_diloco.syncer.storage.retention import thin
from deployment import join_deployed
from logged import logged
from ranks import results, run_ranks
from syncer_run import SyncerRun, syncer_run
from waiting import pace, wait_for

SMALL: dict[str, Any] = {"fragments": 2, "overlap": 1}


@pytest.mark.slow
def test_a_join_outlasts_a_slow_write_of_the_initial_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write = Checkpoints.write_version_zero

    def write_slowly(*arguments: Any) -> None:
        pace(12)
        write(*arguments)

    monkeypatch.setattr(Checkpoints, "write_version_zero", write_slowly)
    monkeypatch.setattr(keep_alive, "QUIET_SECONDS", 0.0)
    with (
        syncer_run(tmp_path, **SMALL) as run,
        join_deployed(torch.nn.Linear(4, 4), None, address=run.address, join_timeout_seconds=8) as session,
    ):
        assert session.adapter.versions == (0, 0)


@contextmanager
def blocked_recovery(run: SyncerRun, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Restart the syncer, and keep it from reading its checkpoint until the block exits."""
    restore = Checkpoints.restore
    may_continue = threading.Event()

    def restore_later(*arguments: Any) -> Any:
        may_continue.wait()
        return restore(*arguments)

    monkeypatch.setattr(keep_alive, "QUIET_SECONDS", 0.0)
    monkeypatch.setattr(Checkpoints, "restore", restore_later)
    run.crash()
    run.start()
    try:
        yield
    finally:
        may_continue.set()


def test_learners_outlast_a_slow_recovery(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def join_late(**options: Any) -> tuple[int, ...]:
        with join_deployed(torch.nn.Linear(4, 4), None, address=run.address, join_timeout_seconds=8, **options) as late:
            return late.adapter.versions

    with (
        syncer_run(tmp_path, **SMALL) as run,
        join_deployed(torch.nn.Linear(4, 4), None, address=run.address, orphan_timeout_seconds=10) as session,
        ThreadPoolExecutor() as pool,
    ):
        with blocked_recovery(run, monkeypatch):
            pace(3)
            joins = [pool.submit(join_late), pool.submit(join_late, run="run")]
            pace(10)
        assert [each.result() for each in joins] == [(0, 0), (0, 0)]
        assert session.step(tokens=1)


@pytest.mark.slow
def test_a_stalled_recovery_loses_its_lease_and_its_learners(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stall, "STALL_SECONDS", 3.0)
    with logged(tmp_path) as events, syncer_run(tmp_path, **SMALL) as run:
        join(torch.nn.Linear(4, 4), None, address=run.address).close()
        with blocked_recovery(run, monkeypatch):
            with pytest.raises(PeerLost):
                join_deployed(torch.nn.Linear(4, 4), None, address=run.address, join_timeout_seconds=3)
            wait_for(lambda: events("lease_not_renewed") and events("syncer_stalled"), "the stall is reported")


def test_a_busy_syncer_pauses_the_orphan_timeout_without_restarting_it(tmp_path: Path) -> None:
    with syncer_run(tmp_path, **SMALL) as run, join(torch.nn.Linear(4, 4), None, address=run.address) as session:
        link = session._link
        contact = SyncerContact(link.config, link.me, link.mailbox)
        contact.receive(discover(run.address), 0.0)
        for second in (*range(100, 1101), *range(1200, 1301)):
            contact.note_busy(second)
        assert contact.orphan_error(1700) is None
        assert contact.orphan_error(1701) is not None


def test_a_budget_without_room_for_a_checkpoint_is_reported_at_the_start(tmp_path: Path) -> None:
    with logged(tmp_path) as events, syncer_run(tmp_path, **SMALL) as run:
        join(torch.nn.Linear(4, 4), None, address=run.address).close()
        assert not events("no_older_checkpoints")
        run.stop()
        run.start(keep_gb=0.0)
        assert "raise --keep-gb" in wait_for(lambda: events("no_older_checkpoints"), "the warning")[0]["message"]


def test_a_trace_shows_capture_and_adoption(tmp_path: Path) -> None:
    model = torch.nn.Linear(4, 4)
    with (
        syncer_run(tmp_path, **SMALL) as run,
        join(model, None, address=run.address) as session,
        torch.autograd.profiler.profile() as profile,
    ):
        wait_for(lambda: session.step(tokens=1) and any(session.adapter.versions), "a merge is adopted")
    assert {"diloco::capture", "diloco::adopt"} <= {event.name for event in profile.function_events}


@pytest.mark.slow
def test_wait_for_lets_a_later_learner_bring_the_checkpoint(tmp_path: Path) -> None:
    def start_of(name: str, fraction: float) -> float:
        with join(torch.nn.Linear(4, 4), None, address=run.address, name=name, job=Job(start=fraction)) as session:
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
