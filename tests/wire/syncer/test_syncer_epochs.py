"""Retransmission, and epochs of a syncer that is restarted."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.errors import SettingError, Superseded
from decoupled_diloco.common.net.messages import SyncerHeartbeat, Update
from decoupled_diloco.syncer.protocol import end_of_run
from decoupled_diloco.syncer.protocol.core import SyncerCore
from logged import logged
from syncer_run import SyncerRun, syncer_run
from syncer_state import answers_until, finished, versions
from waiting import wait_for


def test_a_lost_update_is_sent_again_with_the_same_bytes_and_captures(run: SyncerRun) -> None:
    a = run.learner("a")
    a.join()
    update = a.answer(a.call())
    again = a.fetch("update", update.fragment, update.version, kind=Update)
    assert bytes(again.payload) == bytes(update.payload)
    assert again.contributors == update.contributors
    assert (again.version, again.digest) == (update.version, update.digest)


@pytest.mark.parametrize("checkpoint_every", [0, 2])
def test_a_killed_syncer_continues_with_the_published_model_and_ledger(tmp_path: Path, checkpoint_every: int) -> None:
    with syncer_run(tmp_path, checkpoint_every=checkpoint_every) as run:

        def state() -> tuple[object, ...]:
            model, merged = run.store.model, run.coordinator.rounds.accounts.ledger.total().merged
            return versions(run), model.model_hash(), [model.version_digest(p) for p in range(run.plan.P)], merged

        a = run.learner("a")
        a.join()
        call = a.call()
        for _ in range(4):
            last = a.answer(call)
            call = a.call(after=call.slot)
        epoch, before = a.epoch, state()
        run.crash()
        run.start()
        assert a.wait(SyncerHeartbeat, lambda b: b.epoch > epoch).t >= last.t
        assert state() == before
        wait_for(lambda: a.hello().verdict == "welcome", "it is welcomed again")
        a.step()
        assert a.answer(a.call()).slot > last.slot


def test_an_empty_directory_never_begins_a_run_that_is_served_elsewhere(tmp_path: Path) -> None:
    with syncer_run(tmp_path / "one") as run:
        run.learner("a").join()
        other = SyncerRun(tmp_path / "two", run.port, run.settings)
        other.start(listen_seconds=3.0)
        wait_for(lambda: other.failure, "the second syncer refuses")
        assert isinstance(other.failure[0], SettingError)
        assert "already served" in str(other.failure[0])


def test_an_empty_directory_never_begins_a_run_that_learners_are_in(tmp_path: Path) -> None:
    with syncer_run(tmp_path / "one") as run:
        a = run.learner("a")
        a.join()
        run.crash()
        other = SyncerRun(tmp_path / "two", run.port, run.settings)
        other.start(listen_seconds=1.0)

        def failed() -> bool:
            a.heartbeat(versions=(0, 3, 1))
            return bool(other.failure or other.syncer.core)

        wait_for(failed, "the second syncer decides")
        other.stop()
        assert isinstance(other.failure[0], SettingError)
        assert "learners" in str(other.failure[0])


@pytest.mark.parametrize("far", [{"epoch": 2**53}, {"versions": (2**53, 0, 0)}], ids=["an epoch", "a version"])
def test_no_stranger_can_drive_epochs_or_versions_to_where_nobody_takes_them(
    tmp_path: Path, far: dict[str, Any]
) -> None:
    with syncer_run(tmp_path) as run:
        a = run.learner("a")
        a.join()
        epoch, liar = a.epoch, run.learner("liar")
        a.answer(a.call())  # so that the log knows it
        run.crash()
        run.start(listen_seconds=0.5)

        def served_again() -> bool:
            a.heartbeat(versions=(0, 0, 0))
            liar.heartbeat(**far)
            a.listen()
            return a.epoch > epoch

        wait_for(served_again, "a heartbeat of the new epoch is heard")
        a.wait(SyncerHeartbeat, lambda heartbeat: heartbeat.epoch > epoch and len(heartbeat.versions) == run.plan.P)


def test_a_syncer_that_comes_back_to_a_finished_run_waits_for_somebody_who_asks_and_then_goes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with syncer_run(tmp_path, steps=1) as run:
        a = run.learner("a")
        a.join()
        wait_for(answers_until(run, a, lambda: finished(a)), "the run is finished")
        a.goodbye("finished")
        run.stop()
        for name, seconds in (("LINGER_SECONDS", 0.0), ("RETURN_LINGER_SECONDS", 0.1)):
            monkeypatch.setattr(end_of_run, name, seconds)
        with logged(tmp_path) as events:
            run.start(drain_seconds=1000.0)
            late = run.learner("late")
            late.wait(SyncerHeartbeat, lambda heartbeat: heartbeat.state == "finished" and heartbeat.epoch > a.epoch)
            assert "raise --steps to continue it" in events("already_finished")[0]["message"]
        assert late.hello().verdict == "finished"
        late.goodbye("finished")
        wait_for(lambda: not run._thread.is_alive(), "the syncer goes")


def test_a_syncer_that_is_stopped_while_it_still_listens_says_nothing_and_takes_no_epoch(tmp_path: Path) -> None:
    with syncer_run(tmp_path) as run:
        run.stop()
        before = run.syncer.checkpoints.log.epoch
        a = run.learner("a")
        run.start(listen_seconds=1000.0)
        run.stop()
        run.start()
        heartbeat = a.wait(SyncerHeartbeat)
        assert [m.syncer for m in a.heard if isinstance(m, SyncerHeartbeat)].count(heartbeat.syncer) == len(a.heard), (
            "only the last spoke"
        )
        assert heartbeat.epoch == before + 1


def test_a_syncer_that_hears_a_higher_epoch_steps_down(tmp_path: Path) -> None:
    with syncer_run(tmp_path) as run:
        a = run.learner("a")
        a.join()
        heartbeat = a.wait(SyncerHeartbeat)
        a.control.send(replace(heartbeat, epoch=heartbeat.epoch + 1, syncer=heartbeat.syncer + 1))
        wait_for(lambda: run.failure, "it steps down")
        assert isinstance(run.failure.pop(), Superseded)


def test_exactly_one_of_two_syncers_with_the_same_epoch_keeps_serving(tmp_path: Path) -> None:
    with syncer_run(tmp_path) as run:
        first, second = (SyncerCore(run.core.config, epoch=3, number=number, real=0.0) for number in (10, 20))
        heartbeats = [first.heartbeat(0.0), second.heartbeat(0.0), replace(second.heartbeat(0.0), epoch=2, syncer=30)]
        for core in (first, second):
            for heartbeat in heartbeats:
                core.receive(heartbeat, 0.0, 0.0)
        assert (first.ended, second.ended) == (True, False)

        a = run.learner("a")
        a.join()
        heartbeat = a.wait(SyncerHeartbeat)
        a.control.send(replace(heartbeat, syncer=heartbeat.syncer + 1))
        wait_for(lambda: run.failure, "it steps down")
        assert isinstance(run.failure.pop(), Superseded)
