"""A leader and a spare on the same storage."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.data.job import Job
from decoupled_diloco.common.errors import LogDamaged, SettingError, Superseded
from decoupled_diloco.common.net.messages import LearnerHeartbeat, SyncerHeartbeat
from decoupled_diloco.common.registry.client import connect
from decoupled_diloco.common.run.folder import RunFolder, Setup
from decoupled_diloco.launcher.embedded_redis import EmbeddedRedis
from decoupled_diloco.launcher.preflight import prepare
from decoupled_diloco.learner.state.identity import Script
from decoupled_diloco.monitor.read_status import RunSource
from decoupled_diloco.syncer.storage.backend import open_storage
from decoupled_diloco.syncer.storage.lease import process_name
from decoupled_diloco.syncer.storage.log import Log, entry_key
from logged import logged
from registry_and_redis import KEYS
from syncer_run import SyncerRun, listen_until, reports_a_merge, syncer_run
from waiting import wait_for


def redis_content(url: str) -> dict[str, object]:
    with connect(url) as client:
        readers = {
            "hash": client.hgetall,
            "string": client.get,
            "stream": client.xrange,
            "zset": partial(client.zrange, start=0, end=-1, withscores=True),
        }
        return {key: readers[client.type(key)](key) for key in client.keys(KEYS.all)}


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


def merge_once(run: SyncerRun) -> None:
    learner = run.learner("a", merges=0)
    learner.merge()
    learner.kill()


def test_a_stopped_leader_hands_over_and_redis_follows(tmp_path: Path) -> None:
    with (
        EmbeddedRedis(tmp_path) as redis,
        syncer_run(tmp_path, redis.url, open_length=True) as run,
        spare_of(run, open_length=True) as spare,
    ):
        learner = run.learner("a", merges=0, script=Script(Job(steps=777)))
        learner.merge()
        assert not spare.syncer.checkpoints.log.term
        run.stop()
        heartbeat = learner.wait_heard(SyncerHeartbeat, lambda heartbeat: heartbeat.term == 2)
        assert (heartbeat.versions, heartbeat.steps) == (run.versions, 777)
        with connect(redis.url) as client:
            wait_for(lambda: client.get(KEYS.term) == "2", "Redis has the new leader")
        status = RunSource(run.settings.run, redis.url).read()
        assert process_name() in status.leader
        assert [(row.name, row.tokens_merged) for row in status.learners] == [
            ("a", RunFolder(tmp_path).summary()["tokens_merged"])
        ]


def test_a_spare_leaves_when_the_run_finishes(tmp_path: Path) -> None:
    with syncer_run(tmp_path, steps=1) as run, spare_of(run) as spare:
        learner = run.learner("a")
        learner.wait_finished()
        run.stop()
        wait_for(lambda: spare.syncer.startup.run_has_finished, "the spare leaves")
        assert not spare.syncer.checkpoints.log.term


def test_a_spare_with_more_steps_continues_a_finished_run(tmp_path: Path) -> None:
    with syncer_run(tmp_path, steps=1) as run, spare_of(run, settings=replace(run.settings, steps=500)):
        learner = run.learner("a")
        learner.wait_finished()
        run.stop()
        heartbeat = learner.wait_heard(SyncerHeartbeat, lambda heartbeat: heartbeat.term == 2)
        assert (heartbeat.state, heartbeat.steps, heartbeat.versions) == ("running", 500, run.versions)


def test_up_refuses_a_served_run_and_an_idle_leader_notices_a_takeover(tmp_path: Path) -> None:
    with syncer_run(tmp_path, open_length=True) as run:
        wait_for((tmp_path / "global" / "lease").exists, "the syncer leads")
        with pytest.raises(SettingError, match=process_name()):
            prepare({"resume": tmp_path, "learners": 0})
        Log(open_storage(tmp_path / "global")).take_over()
        wait_for(lambda: run.failure, "the leader exits")
        assert isinstance(run.failure.pop(), Superseded)


@pytest.mark.parametrize("witness", ["Redis", "learner-7"])
def test_an_outdated_copy_of_the_storage_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, witness: str
) -> None:
    with EmbeddedRedis(tmp_path) as redis, syncer_run(tmp_path, redis.url) as run:
        learner = run.learner("learner-7", merges=0)
        learner.wait_joined()
        run.stop()
        shutil.copytree(tmp_path / "global", tmp_path / "copy" / "global")
        run.start()
        learner.merge()
        wait_for(lambda: any(learner.wait_sent(LearnerHeartbeat).versions), "it reports the merge")
        run.stop()
        if witness == "Redis":
            learner.kill()
        else:
            listen_until(monkeypatch, partial(reports_a_merge, witness))
        before = redis_content(redis.url)
        copy = SyncerRun(tmp_path / "copy", run.port, run.settings, redis.url if witness == "Redis" else None)
        copy.start()
        wait_for(lambda: copy.failure or copy.syncer.core, "the syncer decides")
        copy.stop()
        with pytest.raises(SettingError, match=f"{witness}.*--storage"):
            raise copy.failure[0]
        assert redis_content(redis.url) == before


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
        with pytest.raises(LogDamaged, match=entry_key(number)):
            raise run.failure.pop()
        for key in ("lease", *map(entry_key, range(number, log.last() + 1))):
            storage.delete(key)
        run.start(lease_seconds=0.5)
        assert run.versions == (0, 0, 0)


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
        with pytest.raises(SettingError):
            run.syncer.checkpoints.restore(run.settings)
