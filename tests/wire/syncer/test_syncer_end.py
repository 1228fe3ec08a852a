"""The end of a run, graceful stops, and checkpoints that fail."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.errors import SaveFailed
from decoupled_diloco.common.net.messages import DeltaRequest, Goodbye, Hello, SyncerHeartbeat
from decoupled_diloco.common.registry.registry import list_runs
from decoupled_diloco.common.run.evaluation import Evaluation
from decoupled_diloco.launcher.embedded_redis import EmbeddedRedis
from decoupled_diloco.monitor.stop_run import stop_run
from decoupled_diloco.syncer import loop
from decoupled_diloco.syncer.storage import stall
from decoupled_diloco.syncer.storage.catalog import kept_models
from learner_thread import LearnerThread
from logged import logged
from registry_and_redis import published
from syncer_run import SyncerRun, syncer_run
from waiting import wait_for


def wait_for_heartbeats(learner: LearnerThread) -> None:
    """Return once the syncer has kept running for several times LINGER_SECONDS."""
    before = len(learner.all_heard(SyncerHeartbeat))
    wait_for(lambda: len(learner.all_heard(SyncerHeartbeat)) >= before + 10, "the syncer still sends heartbeats")


@contextmanager
def hung_checkpoints(run: SyncerRun) -> Iterator[None]:
    gate = threading.Event()
    save = run.syncer.checkpoints.save
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(run.syncer.checkpoints, "save", lambda *what: gate.wait() and save(*what))
        try:
            yield
        finally:
            gate.set()


def test_a_run_ends_with_one_last_round_of_every_fragment_and_books_without_pending(tmp_path: Path) -> None:
    with syncer_run(tmp_path, steps=3) as run:
        a = run.learner("a")
        heartbeat = a.wait_finished()
        assert len(heartbeat.model_hash) == 64
        a.leave()
        wait_for(lambda: run.has_exited, "the syncer goes when all have left")
        total = run.rounds.accounts.ledger.total()
        assert total.reported == a.wait_sent(Goodbye).tokens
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

        def drained() -> bool:
            return run.syncer.core is not None and run.rounds.ending.state == "drained"

        wait_for(drained, "every fragment has had its last round")
        wait_for_heartbeats(a)
        assert not a.all_heard(SyncerHeartbeat, lambda heartbeat: heartbeat.state == "finished")
        gate.set()
        a.wait_finished()
        a.leave()


def test_a_stopped_syncer_waits_for_a_slow_last_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop, "SLOW_SAVE_SECONDS", 0.01)
    with logged(tmp_path) as events, syncer_run(tmp_path / "run", checkpoint_every=0) as run:
        gate, store = threading.Event(), run.syncer.checkpoints
        save = store.save
        monkeypatch.setattr(store, "save", lambda *what: (gate.wait(60), save(*what))[1])
        a = run.learner("a", merges=0)
        a.merge()
        run.syncer.stop()
        wait_for(lambda: run.failure or len(events("checkpoint_slow")) >= 3, "the write takes several intervals")
        gate.set()
        run.stop()
        assert [event["saved"] for event in events("syncer_stopped")] == [True]
        newest = store.newest()
        assert newest is not None
        assert sum(newest.snapshot.versions) == 1


def test_a_healthy_thread_does_not_hide_a_hung_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with logged(tmp_path) as events, syncer_run(tmp_path / "run", checkpoint_every=0) as run:

        def is_reported() -> bool:
            stall.note_progress(10**10)
            return bool(events("syncer_stalled") and events("lease_not_renewed"))

        run.learner("a", merges=0).merge()
        monkeypatch.setattr(stall, "STALL_SECONDS", 1.0)
        with hung_checkpoints(run):
            run.syncer.stop()
            wait_for(is_reported, "the stall is reported")


@pytest.mark.slow
def test_stop_says_that_it_waits_for_the_final_checkpoint(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with ThreadPoolExecutor() as pool, logged(tmp_path) as events, syncer_run(tmp_path / "run") as run:
        run.learner("a").wait_heard(DeltaRequest)
        with hung_checkpoints(run):
            stopping = pool.submit(stop_run, run.address, "run", timeout_seconds=60)
            wait_for(lambda: "to write the final checkpoint" in capsys.readouterr().err, "the command reports", 60)
            wait_for(lambda: events("syncer_busy"), "the syncer reports")
        assert stopping.result().model_hash


def test_learners_get_the_final_model_if_its_checkpoint_stalls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stall, "STALL_SECONDS", 1.0)
    with logged(tmp_path) as events, syncer_run(tmp_path / "run", steps=3) as run, hung_checkpoints(run):
        run.learner("a").wait_finished()
        assert any("final checkpoint" in event["message"] for event in events("syncer_stalled"))


@pytest.mark.parametrize("checkpoint_every", [0, 3])
def test_the_final_checkpoint_is_written_once(tmp_path: Path, checkpoint_every: int) -> None:
    with logged(tmp_path) as events, syncer_run(tmp_path / "run", steps=3, checkpoint_every=checkpoint_every) as run:
        model_hash = run.learner("a").wait_finished().model_hash
        run.stop()
        run.start()
        assert run.core.end_of_run.model_hash == model_hash
        run.stop()
        assert [event["step"] for event in events("checkpoint")] == [3]

    checkpoints = run.syncer.checkpoints
    first = Evaluation(step=0, loss=1.0, metric="eval_loss", source="", versions=(0,) * len(run.versions))
    final = first.replace(step=3, loss=2.0, versions=run.versions)
    for evaluation in (first, final):
        checkpoints.record_evaluation(evaluation, checkpoints.log.position)
    assert [model.evaluation for model in kept_models(checkpoints.storage)] == [first, final]


def test_the_end_is_published_also_where_the_disk_takes_nothing_any_more(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: Any) -> Any:
        raise OSError("No space left on device")

    with syncer_run(tmp_path, steps=3, checkpoint_every=0) as run:
        monkeypatch.setattr(run.syncer.checkpoints, "save", full)
        a = run.learner("a")
        a.wait_finished()
        a.leave()
        wait_for(lambda: run.has_exited, "the syncer goes when all have left")
        assert isinstance(run.failure.pop(), SaveFailed)


def test_checkpoints_that_fail_are_logged_once_and_so_is_the_end_of_the_trouble(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: Any) -> None:
        raise OSError("No space left on device")

    with logged(tmp_path) as events, syncer_run(tmp_path / "run") as run:
        writer = run.syncer.writer
        run.learner("a")
        wait_for(lambda: events("checkpoint"), "a first checkpoint")
        saved_at = writer.saved_at
        assert saved_at is not None
        monkeypatch.setattr(run.syncer.checkpoints.storage, "upload", full)  # log entries still fit
        wait_for(lambda: writer.failures >= 3, "checkpoints fail, and merging goes on")
        last_good = writer.saved_at
        monkeypatch.delattr(run.syncer.checkpoints.storage, "upload")
        wait_for(lambda: events("checkpoint_recovered"), "checkpoints are written again")
        assert len(events("checkpoint_failed")) == 1
        (recovered,) = events("checkpoint_recovered")
        assert recovered["failed"] >= 3
        assert recovered["seconds"] > 0
        assert last_good is not None
        assert saved_at <= last_good < writer.saved_at  # type: ignore[operator]


def test_a_syncer_that_is_stopped_reports_it_and_closes_its_rounds_so_that_nobody_waits_for_it(run: SyncerRun) -> None:
    a = run.learner("a", merges=0)
    a.wait_heard(DeltaRequest)
    run.stop()
    last = a.wait_heard(SyncerHeartbeat, lambda heartbeat: heartbeat.state == "stopping" and not heartbeat.calls)
    assert last.versions == run.versions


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
                run.learner("a", merges=0).wait_joined()
            wait_for(lambda: "run" in list_runs(store.url), "the store knows the run")
            run.stop()
        assert published(store.url).run.state == "stopped"
    finally:
        store.stop()


def test_a_syncer_that_is_stopped_waits_for_no_answer_when_all_clients_have_left(tmp_path: Path) -> None:
    with syncer_run(tmp_path) as run:
        run.stop()
        run.start(stop_seconds=600)
        a = run.learner("a", merges=0)
        a.wait_heard(DeltaRequest)
        a.leave()
        wait_for(lambda: not run.rounds.members.live(), "it has left")
        assert run.rounds.open.by_fragment
        run.syncer.stop()
        wait_for(lambda: run.has_exited, "the syncer ends")
        assert run.failure == []


def test_a_learner_that_is_silent_at_the_end_is_awaited_until_its_own_goodbye(tmp_path: Path) -> None:
    with syncer_run(tmp_path, steps=1) as run:
        run.stop()
        run.start(drain_seconds=1000.0)
        a, b = run.learner("a"), run.learner("b")
        a.wait_finished()
        b.wait_finished()
        a.leave()
        b.forge(replace(a.wait_sent(Goodbye), name="b"))  # from a different incarnation
        wait_for_heartbeats(b)
        b.leave()
        wait_for(lambda: run.has_exited, "the syncer exits once both have left")


def test_the_syncer_exits_after_a_quiet_period_if_a_learner_never_leaves(tmp_path: Path) -> None:
    with syncer_run(tmp_path, steps=1) as run:
        run.stop()
        run.start(drain_seconds=0.5)
        run.learner("a")
        wait_for(lambda: run.has_exited, "the syncer exits")
        assert run.failure == []
        assert (tmp_path / "model.safetensors").is_file()


def test_a_learner_that_asks_forever_keeps_a_finished_run_for_a_stated_time_only(tmp_path: Path) -> None:
    with syncer_run(tmp_path, steps=1) as run:
        run.stop()
        run.start(drain_seconds=1000.0, drain_most_seconds=0.5)
        a = run.learner("a")
        hello = a.wait_sent(Hello)

        def gone() -> bool:
            a.forge(hello)
            return run.has_exited

        wait_for(gone, "the syncer goes although it is asked again and again")
