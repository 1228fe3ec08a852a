"""A leader and a spare on the same storage."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.errors import LogDamaged, SettingError, Superseded
from decoupled_diloco.common.net.messages import SyncerHeartbeat
from decoupled_diloco.common.registry.registry import read_status
from decoupled_diloco.common.run.folder import RunFolder, Setup
from decoupled_diloco.launcher.embedded_redis import EmbeddedRedis
from decoupled_diloco.launcher.preflight import prepare
from decoupled_diloco.monitor.read_status import RunSource
from decoupled_diloco.syncer.storage.backend import open_storage
from decoupled_diloco.syncer.storage.lease import process_name
from decoupled_diloco.syncer.storage.log import Log, entry_key
from logged import logged
from scripted_learner import ScriptedLearner
from syncer_run import SyncerRun, syncer_run
from syncer_state import answers_until, finished, versions
from waiting import wait_for


@contextmanager
def spare_of(run: SyncerRun, **more: Any) -> Iterator[SyncerRun]:
    wait_for((run.directory / "global" / "lease").exists, "the first syncer leads")
    spare = SyncerRun(run.directory / "spare", run.port, run.settings, run.redis)
    RunFolder.create(spare.directory, Setup(settings=run.settings, task=None))
    with closing(spare):
        with logged(run.directory) as events:
            spare.start(storage=str(run.directory / "global"), **more)
            wait_for(lambda: events("spare_waiting"), "the spare waits")
        yield spare
    assert not spare.failure


def merge_once(run: SyncerRun) -> ScriptedLearner:
    learner = run.learner("a")
    learner.join()
    learner.answer(learner.call())
    return learner


def test_a_stopped_leader_hands_over_and_redis_follows(tmp_path: Path) -> None:
    with (
        EmbeddedRedis(tmp_path) as redis,
        syncer_run(tmp_path, redis.url, open_length=True) as run,
        spare_of(run, open_length=True) as spare,
    ):
        learner = run.learner("a")
        learner.wait(SyncerHeartbeat)
        assert learner.hello(steps=777).verdict == "seed"
        learner.seed()
        wait_for(lambda: learner.hello(steps=777).verdict == "welcome", "the learner has set the length")
        learner.step(2)
        learner.answer(learner.call())
        assert not spare.syncer.checkpoints.log.epoch
        run.stop()
        heartbeat = learner.wait(SyncerHeartbeat, lambda heartbeat: heartbeat.epoch == 2)
        assert (list(heartbeat.versions), heartbeat.steps) == (versions(run), 777)
        wait_for(lambda: read_status(redis.url, run.settings.run)["epoch"] == 2, "Redis has the new leader")
        status = RunSource(run.settings.run, redis.url).read()
        assert status.leader == f"{process_name()} (epoch 2), last durable version 1"
        assert [(row.name, row.tokens_merged) for row in status.learners] == [
            ("a", RunFolder(tmp_path).summary()["tokens_merged"])
        ]


def test_a_spare_leaves_when_the_run_finishes(tmp_path: Path) -> None:
    with syncer_run(tmp_path, steps=1) as run, spare_of(run) as spare:
        learner = run.learner("a")
        learner.join()
        wait_for(answers_until(run, learner, lambda: finished(learner)), "the run is finished")
        run.stop()
        wait_for(lambda: spare.syncer.startup.run_has_finished, "the spare leaves")
        assert not spare.syncer.checkpoints.log.epoch


def test_a_spare_with_more_steps_continues_a_finished_run(tmp_path: Path) -> None:
    with syncer_run(tmp_path, steps=1) as run, spare_of(run, settings=replace(run.settings, steps=500)):
        learner = run.learner("a")
        learner.join()
        wait_for(answers_until(run, learner, lambda: finished(learner)), "the run is finished")
        run.stop()
        heartbeat = learner.wait(SyncerHeartbeat, lambda heartbeat: heartbeat.epoch == 2)
        assert (heartbeat.state, heartbeat.steps, list(heartbeat.versions)) == ("running", 500, versions(run))


def test_up_refuses_a_served_run_and_an_idle_leader_notices_a_takeover(tmp_path: Path) -> None:
    with syncer_run(tmp_path, open_length=True) as run:
        wait_for((tmp_path / "global" / "lease").exists, "the syncer leads")
        with pytest.raises(SettingError, match=f"already served by syncer {process_name()}"):
            prepare({"resume": tmp_path, "learners": 0})
        Log(open_storage(tmp_path / "global")).take_over()
        wait_for(lambda: run.failure, "the leader exits")
        assert isinstance(run.failure.pop(), Superseded)


@pytest.mark.parametrize("witness", ["Redis", "learners"])
def test_an_outdated_copy_of_the_storage_is_refused(tmp_path: Path, witness: str) -> None:
    with EmbeddedRedis(tmp_path) as redis, syncer_run(tmp_path, redis.url) as run:
        run.learner("a").join()
        run.stop()
        shutil.copytree(tmp_path / "global", tmp_path / "copy" / "global")
        run.start()
        run.learner("a").wait(SyncerHeartbeat, lambda heartbeat: heartbeat.epoch == 2)
        learner = merge_once(run)
        run.stop()
        before = read_status(redis.url, run.settings.run)
        copy = SyncerRun(tmp_path / "copy", run.port, run.settings, redis.url if witness == "Redis" else None)
        copy.start(listen_seconds=1.0)

        def has_decided() -> bool:
            if witness == "learners":
                learner.heartbeat(versions=tuple(learner.versions))
            return bool(copy.failure or copy.syncer.core)

        wait_for(has_decided, "the syncer decides")
        copy.stop()
        with pytest.raises(SettingError, match=f"not the current storage.*{witness}"):
            raise copy.failure[0]
        assert read_status(redis.url, run.settings.run) == before


def test_a_torn_entry_is_refused_and_the_documented_rollback_works(tmp_path: Path) -> None:
    with syncer_run(tmp_path, checkpoint_every=1000) as run:
        merge_once(run)
        run.crash()
        log = Log(storage := open_storage(tmp_path / "global"))
        number = next(entry.number for entry in log.read(0) if len(entry.records) > 1)
        storage.put(entry_key(number), storage.get(entry_key(number))[:-1])
        run.start()
        wait_for(lambda: run.failure, "the syncer refuses")
        run.stop()
        with pytest.raises(LogDamaged, match=f"{entry_key(number)} .* torn"):
            raise run.failure.pop()
        for key in ("lease", *map(entry_key, range(number, log.last() + 1))):
            storage.delete(key)
        run.start(lease_seconds=0.5)
        assert versions(run) == [0, 0, 0]


def test_version_0_and_the_log_replace_the_only_checkpoint(tmp_path: Path) -> None:
    with logged(tmp_path) as events, syncer_run(tmp_path / "run", checkpoint_every=0) as run:
        merge_once(run)
        run.stop()
        published = run.store.model.model_hash()
        for count in (1, 2):  # the checkpoint after such a recovery has the same fallback
            (manifest,) = run.directory.glob("global/checkpoint-*/manifest.json")
            manifest.write_text("torn")
            run.start()
            assert run.store.model.model_hash() == published
            assert len(events("checkpoint_damaged")) == count
            run.stop()
        next(run.directory.glob("global/checkpoint-*/manifest.json")).write_text("torn")
        run.syncer.checkpoints.log.truncate(2)
        with pytest.raises(SettingError, match="every checkpoint"):
            run.syncer.checkpoints.restore(run.settings)
