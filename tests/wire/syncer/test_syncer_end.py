"""The end of a run, graceful stops, and checkpoints that fail."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.errors import SaveFailed
from decoupled_diloco.common.net.messages import SyncerHeartbeat
from decoupled_diloco.common.registry.registry import list_runs, read_status
from decoupled_diloco.launcher.embedded_redis import EmbeddedRedis
from decoupled_diloco.syncer import loop
from decoupled_diloco.syncer.protocol import end_of_run
from logged import logged
from scripted_learner import TOKENS, ScriptedLearner
from syncer_run import SyncerRun, syncer_run
from syncer_state import answers_until, finished, heartbeats, versions
from waiting import wait_for


def test_a_run_ends_with_one_last_round_of_every_fragment_and_books_without_pending(tmp_path: Path) -> None:
    with syncer_run(tmp_path, steps=3) as run:
        a = run.learner("a")
        a.join()
        heartbeat = wait_for(answers_until(run, a, lambda: finished(a)), "the run is finished")
        assert len(heartbeat.model_hash) == 64
        a.step(5)
        a.goodbye("finished")
        wait_for(lambda: not run._thread.is_alive(), "the syncer goes when all have left")
        coordinator = run.coordinator
        assert coordinator is not None
        total = coordinator.rounds.accounts.ledger.total()
        assert total.reported == a.steps * TOKENS
        assert total.pending == 0
        assert total.reported == total.merged + total.lost
        assert (run.directory / "model.safetensors").is_file()
        assert (run.directory / "summary.json").is_file()


def test_nobody_hears_that_the_run_is_over_before_its_end_is_on_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with syncer_run(tmp_path, steps=3, checkpoint_every=0) as run:
        gate, store = threading.Event(), run.syncer.checkpoints
        save = store.save
        monkeypatch.setattr(store, "save", lambda *what: (gate.wait(60), save(*what))[1])
        a = run.learner("a")
        a.join()

        def drained() -> bool:
            return run.core.coordinator is not None and run.coordinator.rounds.ending.state == "drained"

        wait_for(answers_until(run, a, drained), "every fragment has had its last round")
        before = len(heartbeats(a))
        wait_for(lambda: len(heartbeats(a)) >= before + 4, "more heartbeats are heard")
        assert not any(heartbeat.state == "finished" for heartbeat in heartbeats(a))
        gate.set()
        wait_for(lambda: finished(a), "the end is told once it is safe")
        a.goodbye("finished")


def test_a_stopped_syncer_waits_for_a_slow_last_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop, "SLOW_SAVE_SECONDS", 0.01)
    with logged(tmp_path) as events, syncer_run(tmp_path / "run", checkpoint_every=0) as run:
        gate, store = threading.Event(), run.syncer.checkpoints
        save = store.save
        monkeypatch.setattr(store, "save", lambda *what: (gate.wait(60), save(*what))[1])
        a = run.learner("a")
        a.join()
        a.answer(a.call())
        run.syncer.stop()
        wait_for(lambda: run.failure or len(events("checkpoint_slow")) >= 3, "the write takes several intervals")
        gate.set()
        run.stop()
        assert [event["saved"] for event in events("syncer_stopped")] == [True]
        newest = store.newest()
        assert newest is not None
        assert sum(newest.snapshot.versions) == 1


def test_the_end_is_published_also_where_the_disk_takes_nothing_any_more(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: Any) -> Any:
        raise OSError("No space left on device")

    with syncer_run(tmp_path, steps=3, checkpoint_every=0) as run:
        monkeypatch.setattr(run.syncer.checkpoints, "save", full)
        a = run.learner("a")
        a.join()
        wait_for(answers_until(run, a, lambda: finished(a)), "the run is finished")
        a.goodbye("finished")
        wait_for(lambda: not run._thread.is_alive(), "the syncer goes when all have left")
        assert isinstance(run.failure.pop(), SaveFailed)


def test_checkpoints_that_fail_are_logged_once_and_so_is_the_end_of_the_trouble(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: Any) -> None:
        raise OSError("No space left on device")

    with logged(tmp_path) as events, syncer_run(tmp_path / "run") as run:
        writer = run.syncer.writer
        a = run.learner("a")
        a.join()
        wait_for(answers_until(run, a, lambda: events("checkpoint")), "a first checkpoint")
        saved_at = writer.saved_at
        assert saved_at is not None
        monkeypatch.setattr(run.syncer.checkpoints.storage, "upload", full)  # log entries still fit
        wait_for(answers_until(run, a, lambda: writer.failures >= 3), "checkpoints fail, and merging goes on")
        last_good = writer.saved_at
        monkeypatch.delattr(run.syncer.checkpoints.storage, "upload")
        wait_for(answers_until(run, a, lambda: events("checkpoint_recovered")), "checkpoints are written again")
        assert len(events("checkpoint_failed")) == 1
        (recovered,) = events("checkpoint_recovered")
        assert recovered["failed"] >= 3
        assert recovered["seconds"] > 0
        assert last_good is not None
        assert saved_at <= last_good < writer.saved_at  # type: ignore[operator]


def test_a_syncer_that_is_stopped_reports_it_and_closes_its_calls_so_that_nobody_waits_for_it(run: SyncerRun) -> None:
    a = run.learner("a")
    a.join()
    a.call()
    run.stop()
    last = a.wait(SyncerHeartbeat, lambda heartbeat: heartbeat.state == "stopping" and not heartbeat.calls)
    assert last.versions == tuple(versions(run))


@pytest.mark.parametrize("begun", [True, False])
def test_the_store_says_of_a_syncer_that_was_stopped_and_has_ended_that_it_is_stopped(
    tmp_path: Path, *, begun: bool
) -> None:
    (tmp_path / "store").mkdir()
    store = EmbeddedRedis(tmp_path / "store")
    store.start()
    try:
        with syncer_run(tmp_path / "run", redis=store.url) as run:
            if begun:
                run.learner("a").join()
            wait_for(lambda: "run" in list_runs(store.url), "the store knows the run")
            run.stop()
        assert read_status(store.url, "run")["run"]["state"] == "stopped"
    finally:
        store.stop()


def test_a_syncer_that_is_stopped_waits_for_no_answer_when_all_clients_have_left(tmp_path: Path) -> None:
    with syncer_run(tmp_path) as run:
        run.stop()
        run.start(stop_seconds=600)
        a = run.learner("a")
        a.join()
        a.call()
        a.goodbye("left")
        wait_for(lambda: not run.coordinator.members.live(), "it has left")
        assert run.coordinator.rounds.open.calls
        run.syncer.stop()
        wait_for(lambda: not run._thread.is_alive(), "the syncer ends")
        assert run.failure == []


def two_at_the_end(run: SyncerRun) -> tuple[ScriptedLearner, ScriptedLearner, SyncerHeartbeat]:
    """Two learners of a run that has just finished; the second one says nothing any more."""
    a, b = run.learner("a"), run.learner("b")
    a.join()
    b.join()

    def over() -> Any:
        if not (heartbeat := finished(a)):
            b.heartbeat()
        return heartbeat

    return a, b, wait_for(answers_until(run, a, over), "the run is finished")


def test_a_learner_that_falls_silent_at_the_end_is_awaited_until_its_goodbye(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(end_of_run, "LINGER_SECONDS", 0.0)
    with syncer_run(tmp_path, steps=1) as run:
        run.stop()
        run.start(drain_seconds=1000.0)
        a, b, _ = two_at_the_end(run)
        a.goodbye("finished")
        run.learner("b", incarnation=2).goodbye("finished")
        before = len(heartbeats(a))
        wait_for(lambda: len(heartbeats(a)) > before + 4, "the syncer still sends heartbeats")
        b.goodbye("failed")
        wait_for(lambda: not run._thread.is_alive(), "the syncer exits once both have left")


def test_the_syncer_exits_after_a_quiet_period_if_a_learner_never_leaves(tmp_path: Path) -> None:
    with syncer_run(tmp_path, steps=1) as run:
        run.stop()
        run.start(drain_seconds=0.5)
        a, _, _ = two_at_the_end(run)
        a.goodbye("finished")
        wait_for(lambda: not run._thread.is_alive(), "the syncer exits")
        assert run.failure == []
        assert (tmp_path / "model.safetensors").is_file()


def test_a_learner_that_asks_forever_keeps_a_finished_run_for_a_stated_time_only(tmp_path: Path) -> None:
    with syncer_run(tmp_path, steps=1) as run:
        run.stop()
        run.start(drain_seconds=1000.0, drain_most_seconds=0.5)
        _, b, _ = two_at_the_end(run)

        def gone() -> bool:
            b.hello_once()
            return not run._thread.is_alive()

        wait_for(gone, "the syncer goes although it is asked again and again")
