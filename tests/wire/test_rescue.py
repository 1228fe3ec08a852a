"""`diloco rescue` with real learners, brokers, storage and Redis."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import torch
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.registry.registry import read_status
from decoupled_diloco.common.run.folder import RunFolder, Setup
from decoupled_diloco.launcher.embedded_redis import EmbeddedRedis
from decoupled_diloco.launcher.rescue import rescue_config, rescue_run
from decoupled_diloco.learner.session import Session, join
from decoupled_diloco.syncer.storage.run_setup import write_setup
from logged import logged
from syncer_run import SyncerRun, syncer_run
from torch import nn
from transport import free_port
from waiting import wait_for


def new_model() -> nn.Module:
    """A base that is never sent, a small frozen tensor, buffers, and trainable weights."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(600, 600).requires_grad_(False), nn.Linear(16, 16), nn.BatchNorm1d(16))


@dataclass
class Learners:
    stack: ExitStack
    sessions: dict[str, Session] = field(default_factory=dict)
    models: dict[str, nn.Module] = field(default_factory=dict)

    def join(self, address: str, *names: str) -> None:
        for name in names:
            self.models[name] = new_model()
            self.sessions[name] = join(address, self.models[name], None, run="run", name=name)
            self.stack.callback(self.sessions[name].close, "stopped")

    @torch.no_grad()
    def step(self) -> bool:
        for name, session in self.sessions.items():
            self.models[name].get_buffer("2.running_mean").add_(torch.rand(16))
            for parameter in self.models[name].parameters():
                if parameter.requires_grad:
                    parameter.add_(1e-3)
            assert session.step(tokens=10)
        return True

    def train_until(self, condition: Callable[[], bool]) -> None:
        wait_for(lambda: self.step() and condition(), "the run makes progress")

    def crash_syncer(self, run: SyncerRun) -> None:
        self.train_until(lambda: min(run.store.model.versions) >= 2)
        write_setup(run.syncer.checkpoints.storage, Setup(settings=run.settings, task=None))
        run.crash()
        self.train_until(lambda: all(list(s.versions) == run.store.model.versions for s in self.sessions.values()))


@pytest.fixture
def learners() -> Iterator[Learners]:
    with ExitStack() as stack:
        yield Learners(stack)


def rescue(run: SyncerRun) -> None:
    given = {"broker": run.address, "directory": run.directory, "redis": run.redis}
    assert rescue_run(rescue_config(given), (), 30.0).settings == run.settings


def restart(run: SyncerRun) -> None:
    run.start()
    wait_for(lambda: run.core.coordinator, "the syncer has recovered")


def files(folder: Path) -> dict[Path, bytes]:
    return {path.relative_to(folder): path.read_bytes() for path in folder.glob("*/*") if path.is_file()}


def test_a_run_continues_after_losing_its_syncer_broker_and_storage(tmp_path: Path, learners: Learners) -> None:
    redis, other_port = EmbeddedRedis(tmp_path), free_port()
    redis.start()
    learners.stack.callback(redis.stop)
    options: dict[str, Any] = {"sync_every": 12, "checkpoint_every": 0, "outer_lr": 0.9, "grace_seconds": 10.0}
    with logged(tmp_path) as events, syncer_run(tmp_path / "run", redis.url, **options) as run:
        learners.join(f"{run.address},tcp://127.0.0.1:{other_port}", "a", "b", "gone")
        with pytest.raises(SettingError, match="has a live syncer"):
            rescue(run)
        learners.sessions.pop("gone").close("stopped")
        learners.crash_syncer(run)
        model, before = run.store.model, run.coordinator.rounds
        shutil.rmtree(run.directory)
        run.broker.stop()
        run.broker.join()
        run.port = other_port
        run.start_broker()
        for _ in range(50):
            learners.step()

        rescue(run)
        restart(run)

        after, rescued = run.coordinator.rounds, run.store.model
        assert RunFolder(run.directory).setup().settings == run.settings
        assert (rescued.versions, rescued.model_hash()) == (model.versions, model.model_hash())
        assert (rescued.static, rescued.plan.layout) == (model.static, model.plan.layout)
        assert after.t >= events("merged")[-1]["step"]
        merged = {name: before.ledger.account(name).merged for name in "ab"}

        def redis_agrees() -> bool:
            status = read_status(redis.url, "run")
            rows = {name: row["tokens_merged"] for name, row in status["learners"].items()}
            return (status["epoch"], rows) == (after.epoch, merged)

        wait_for(redis_agrees, "Redis shows the rebuilt ledger")
        wait_for(lambda: len(events("rejoined")) == 2, "both learners are back")
        assert [row["fragments_kept"] for row in events("rejoined")] == [3, 3]
        learners.train_until(lambda: all(map(int.__gt__, rescued.versions, model.versions)))
        assert all(after.ledger.account(name).merged >= merged[name] + 500 for name in "ab"), "the outage's work"
        learners.join(run.address, "new")
        learners.train_until(lambda: after.ledger.account("new").merged > 0)
        assert not events("rescue_warning")
        learners.stack.close()


def test_a_corrupt_log_is_kept_and_a_corrupt_learner_is_repaired(tmp_path: Path, learners: Learners) -> None:
    with logged(tmp_path) as events, syncer_run(tmp_path / "run", sync_every=12, checkpoint_every=0) as run:
        learners.join(run.address, "a", "b", "c")
        learners.crash_syncer(run)
        model, storage = run.store.model, run.directory / "global"
        with pytest.raises(SettingError, match="is intact"):
            rescue(run)
        max((storage / "log").iterdir()).write_bytes(b"torn")
        damaged, mailbox = files(storage), learners.sessions["a"]._mailbox
        mailbox.public[0].vector[0] += 1

        rescue(run)
        restart(run)

        (archive,) = storage.glob("before-rescue-*")
        assert files(archive) == damaged
        assert run.store.model.model_hash() == model.model_hash()
        assert [row["message"][:13] for row in events("rescue_warning")] == ["a was ignored"]
        wait_for(lambda: torch.equal(mailbox.public[0].vector, model.public[0]), "a has fetched the run's copy")
        learners.train_until(lambda: min(learners.sessions["a"].versions) > max(model.versions))
        learners.stack.close()
