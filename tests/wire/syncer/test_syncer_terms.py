"""Terms of a syncer that is restarted."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from decoupled_diloco.common.errors import SettingError, Superseded
from decoupled_diloco.common.log import get_logger
from decoupled_diloco.common.net.messages import LearnerHeartbeat, SyncerHeartbeat
from decoupled_diloco.syncer import startup
from decoupled_diloco.syncer.listener import Listener
from decoupled_diloco.syncer.protocol import end_of_run
from decoupled_diloco.syncer.protocol.leader import Leader
from decoupled_diloco.syncer.transport import Transport
from logged import logged
from syncer_run import SyncerRun, listen_until, reports_a_merge, syncer_run
from waiting import wait_for


@pytest.mark.parametrize("checkpoint_every", [0, 2])
def test_a_killed_syncer_continues_with_the_published_model_and_ledger(tmp_path: Path, checkpoint_every: int) -> None:
    with syncer_run(tmp_path, checkpoint_every=checkpoint_every) as run:

        def state() -> tuple[object, ...]:
            model, merged = run.store.model, run.rounds.accounts.ledger.total().merged
            return run.versions, model.model_hash(), [model.version_digest(p) for p in range(len(run.versions))], merged

        a = run.learner("a", merges=0)
        *_, last = (a.merge() for _ in range(4))
        before = state()
        run.crash()
        run.start()
        assert a.wait_heard(SyncerHeartbeat, lambda b: b.term > last.term).t >= last.t
        assert state() == before
        assert a.merge().round_id > last.round_id


def test_an_empty_directory_never_begins_a_run_that_is_served_elsewhere(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with syncer_run(tmp_path / "one") as run:
        run.learner("a", merges=0).wait_joined()
        other = SyncerRun(tmp_path / "two", run.port, run.settings)
        listen_until(monkeypatch, lambda heard: len({b.sent_at for b in heard if isinstance(b, SyncerHeartbeat)}) > 1)
        other.start()
        wait_for(lambda: other.failure, "the second syncer refuses")
        other.stop()
        assert isinstance(other.failure[0], SettingError)
        assert run.address in str(other.failure[0])


def test_an_empty_directory_never_begins_a_run_that_learners_are_in(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with syncer_run(tmp_path / "one") as run:
        witness = run.learner("witness")
        wait_for(lambda: any(witness.wait_sent(LearnerHeartbeat).versions), "it reports a merge")
        run.crash()
        other = SyncerRun(tmp_path / "two", run.port, run.settings)
        listen_until(monkeypatch, partial(reports_a_merge, "witness"))
        other.start()
        wait_for(lambda: other.failure, "the second syncer refuses")
        other.stop()
        with pytest.raises(SettingError, match="witness"):
            raise other.failure[0]


def test_a_stranger_that_reports_future_versions_does_not_keep_a_syncer_from_restarting(
    run: SyncerRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = run.learner("a", merges=0)
    update = a.merge()
    lie = replace(a.wait_sent(LearnerHeartbeat), name="liar", term=2**53, versions=(2**53, 0, 0))
    versions = run.versions
    run.crash()
    listen_until(monkeypatch, lambda heard: reports_a_merge("liar", heard) and reports_a_merge("a", heard))
    run.start()

    def new_heartbeats() -> list[SyncerHeartbeat]:
        a.forge(lie)
        return a.all_heard(SyncerHeartbeat, lambda heartbeat: heartbeat.term > update.term)

    heartbeat = wait_for(new_heartbeats, "the run is served again")[0]
    assert (heartbeat.term, heartbeat.versions) == (update.term + 1, versions)


def test_a_starting_syncer_ignores_a_term_that_leaves_no_room_for_successors(run: SyncerRun) -> None:
    a = run.learner("a", merges=0)
    heartbeat = a.wait_heard(SyncerHeartbeat)
    run.stop()
    with closing(Transport(run.address, run.settings.run, lambda *_: None)) as transport:
        listener = Listener(transport, get_logger("syncer"))

        def has_heard_both() -> bool:
            a.forge(replace(heartbeat, term=2**53), replace(heartbeat, term=7))
            return {2**53, 7} <= {each.term for each in listener.take_heartbeats(0.05)}

        wait_for(has_heard_both, "both heartbeats arrive")
        assert listener.term == 7


def test_a_syncer_that_comes_back_to_a_finished_run_waits_for_somebody_who_asks_and_then_goes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with syncer_run(tmp_path, steps=1) as run:
        a = run.learner("a")
        a.wait_finished()
        a.leave()
        wait_for(lambda: run.has_exited, "the syncer has heard the goodbye")
        monkeypatch.setattr(end_of_run, "RETURN_LINGER_SECONDS", 0.1)
        with logged(tmp_path) as events:
            run.start(drain_seconds=1000.0)
            late = run.learner("late")
            late.wait_finished()
            assert "--steps" in events("already_finished")[0]["message"]
        assert late.wait_joined().adapter.versions == a.wait_joined().adapter.versions
        late.leave()
        wait_for(lambda: run.has_exited, "the syncer goes")


def test_a_syncer_that_is_stopped_while_it_still_listens_takes_no_term(
    run: SyncerRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = run.learner("a", merges=0)
    first = a.wait_heard(SyncerHeartbeat)
    run.stop()
    # Only a syncer in another folder listens first. A restart in the same folder takes over at once.
    monkeypatch.setattr(startup, "LISTEN_SECONDS", 1000.0)
    other = SyncerRun(tmp_path / "other", run.port, run.settings)
    other.start(listen_seconds=1000.0)
    wait_for(lambda: other.syncer.transport.is_connected, "it is connected")
    other.stop()
    assert (other.failure, other.syncer.leader) == ([], None)
    run.start()
    following = a.wait_heard(SyncerHeartbeat, lambda heartbeat: heartbeat.syncer != first.syncer)
    assert following.term == run.leader.term == first.term + 1


def test_a_syncer_that_hears_a_higher_term_steps_down(tmp_path: Path) -> None:
    with syncer_run(tmp_path) as run:
        a = run.learner("a")
        a.wait_joined()  # the syncer hears this learner
        heartbeat = a.wait_heard(SyncerHeartbeat)
        a.forge(replace(heartbeat, term=heartbeat.term + 1, syncer=heartbeat.syncer + 1))
        wait_for(lambda: run.failure, "it steps down")
        assert isinstance(run.failure.pop(), Superseded)


def test_exactly_one_of_two_syncers_with_the_same_term_keeps_serving(tmp_path: Path) -> None:
    with syncer_run(tmp_path) as run:
        first, second = (Leader(run.syncer.config, term=3, number=number, real=0.0) for number in (10, 20))
        heartbeats = [each.heartbeats.build(state="waiting", t=0, steps=1, step_seconds=0) for each in (first, second)]
        heartbeats.append(replace(heartbeats[1], term=2, syncer=30))
        for leader in (first, second):
            for heartbeat in heartbeats:
                leader.receive_heartbeat(heartbeat, 0.0)
        assert (first.ended, second.ended) == (True, False)

        a = run.learner("a")
        a.wait_joined()  # the syncer hears this learner
        heartbeat = a.wait_heard(SyncerHeartbeat)
        a.forge(replace(heartbeat, syncer=heartbeat.syncer + 1))
        wait_for(lambda: run.failure, "it steps down")
        assert isinstance(run.failure.pop(), Superseded)
