"""A run that does not move and a sender whose messages are rejected: both hear why, over real sockets and a store."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.net.frames import split
from decoupled_diloco.common.net.messages import Delta, Hello, LearnerHeartbeat, Message, Notice, Seed
from decoupled_diloco.common.registry.client import connect
from decoupled_diloco.launcher.embedded_redis import EmbeddedRedis
from decoupled_diloco.syncer.rounds import membership
from decoupled_diloco.syncer.status import advice, rejections, tracker
from learner_thread import TOKENS, LearnerThread, dropping, shorten_intervals, unchanged
from registry_and_redis import KEYS, learners_of, published
from syncer_run import SyncerRun, settings, syncer_run
from transport import BrokerChild
from waiting import wait_for


@pytest.fixture(autouse=True)
def _short_patience(monkeypatch: pytest.MonkeyPatch) -> None:
    shorten_intervals(monkeypatch)
    monkeypatch.setattr(advice, "PATIENCE_SECONDS", 0.3)
    monkeypatch.setattr(advice, "BUSY_SECONDS", 0.3)
    monkeypatch.setattr(advice, "PATIENCE_ROUNDS", 0)
    monkeypatch.setattr(rejections, "REPEATED_SECONDS", 0.0)


@pytest.fixture
def run(tmp_path: Path) -> Iterator[SyncerRun]:
    with syncer_run(tmp_path) as made:
        yield made


def wait_until_blocked(run: SyncerRun, waiting_for: str, *named: str) -> None:
    """Wait until the status says that the run is blocked by this, in a message that includes all of `named`."""

    def is_explained() -> bool:
        status = run.leader.status.latest
        if status is None or status.run.waiting_for != waiting_for or not status.run.blocked:
            return False
        return all(each in status.run.blocked for each in named)

    wait_for(is_explained, f"the run waits for {waiting_for} and names {named}")


def wait_until_it_moves(run: SyncerRun, learner: LearnerThread) -> None:
    learner.merges = math.inf  # after a single merge, the run would soon be blocked again
    learner.merge()
    wait_for(lambda: (status := run.leader.status.latest) and not status.run.blocked, "the run is no longer blocked")


def is_rejection(notice: Notice) -> bool:
    return notice.kind == "messages_rejected"


def with_nan_scale(message: Message) -> Message:
    if not isinstance(message, Delta) or message.is_marker:
        return message
    return replace(message, **split(b"\xc0\x7f" + bytes(message.payload)[2:])[0])


def with_invalid_loss(message: Message) -> Message:
    return replace(message, loss=1e16) if isinstance(message, LearnerHeartbeat) else message


def test_one_of_three_with_invalid_deltas_blocks_a_quorum_of_three_and_is_named_in_store_events_and_notice(
    tmp_path: Path,
) -> None:
    with EmbeddedRedis(tmp_path) as redis, syncer_run(tmp_path, redis.url, quorum=3, fragments=1, overlap=1) as run:
        *_, faulty = (run.learner(name) for name in ("a", "b", "faulty"))
        faulty.merge()
        faulty.alter = with_nan_scale

        def explained() -> Any:
            status = published(redis.url)
            is_named = all(each in (status.run.blocked or "") for each in ("--quorum", "faulty", "scale"))
            return is_named and status

        status = wait_for(explained, "the run says that it is blocked")
        assert status.run.waiting_for == "deltas"
        rows = learners_of(status)
        assert "scale" in str(rows["faulty"].rejected_reason)
        assert (rows["faulty"].rejected or 0) >= rejections.REPEATED
        assert "scale" not in str(rows["a"].rejected_reason)
        faulty.wait_heard(Notice, lambda notice: is_rejection(notice) and "scale" in notice.message)

        def latest_event() -> str:
            with connect(redis.url) as client:
                kinds = [event["kind"] for _, event in client.xrange(KEYS.events)]
            return next((kind for kind in reversed(kinds) if kind in ("blocked", "unblocked")), "")

        wait_for(lambda: latest_event() == "blocked", "the block is an event")
        faulty.alter = unchanged
        wait_for(lambda: latest_event() == "unblocked", "it moves again")


def test_a_run_whose_learner_reports_no_tokens_says_so(run: SyncerRun) -> None:
    learner = run.learner("tokenless", tokens=0)
    wait_until_blocked(run, "deltas", "tokenless", "session.step()")
    learner.tokens = TOKENS
    wait_until_it_moves(run, learner)


def test_a_learner_whose_heartbeats_cannot_be_read_is_named_and_gets_one_notice(
    run: SyncerRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    learner = run.learner("unreadable", merges=0)
    learner.wait_joined()
    learner.alter = with_invalid_loss
    with monkeypatch.context() as patch:
        patch.setattr(membership, "SILENCE_SECONDS", 0.5)
        wait_until_blocked(run, "learners", "unreadable", "loss")
    assert "loss" in learner.wait_heard(Notice, is_rejection).message
    before = run.rejected["field"]
    wait_for(lambda: run.rejected["field"] >= before + 5, "more heartbeats are rejected")
    assert len(learner.all_heard(Notice, is_rejection)) == 1
    learner.alter = unchanged
    wait_until_it_moves(run, learner)


def test_a_flood_from_somebody_who_never_said_hello_is_not_answered(run: SyncerRun) -> None:
    member, stranger = run.learner("a", merges=0), run.learner("stranger", alter=dropping(Hello), is_training=False)
    name, incarnation = stranger.wait_sent(Hello).who
    invalid = replace(member.wait_sent(LearnerHeartbeat), name=name, incarnation=incarnation, loss=1e16)
    stranger.forge(*[invalid] * 30)
    wait_for(lambda: run.rejected["field"] == 30, "all are rejected")
    member.merge()
    stranger.alter = unchanged
    stranger.wait_joined()
    assert not stranger.all_heard(Notice, is_rejection)


def test_a_learner_that_was_chosen_to_begin_the_run_and_sends_nothing_is_named(run: SyncerRun) -> None:
    learner = run.learner("chosen-one", alter=dropping(Seed))
    wait_until_blocked(run, "seed", "chosen-one")
    learner.alter = unchanged
    wait_until_it_moves(run, learner)


def test_a_broker_that_is_away_is_reported_and_its_return(run: SyncerRun) -> None:
    learner = run.learner("a", merges=0)
    learner.wait_joined()
    run.broker.stop()
    run.broker.join()
    wait_until_blocked(run, "broker", run.address)
    run.start_broker()
    wait_until_it_moves(run, learner)


def test_a_broker_that_does_not_move_is_named_by_the_syncer_although_its_connections_are_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tracker, "ECHO_SECONDS", 0.5)
    with BrokerChild() as broker, closing(SyncerRun(tmp_path, broker.address.port, settings())) as run:
        run.start()
        learner = run.learner("a", merges=0)
        learner.wait_joined()
        broker.stop_in_its_tracks()
        try:
            wait_until_blocked(run, "broker", run.address)
            assert run.syncer.transport.is_connected
        finally:
            broker.go_on()
        wait_until_it_moves(run, learner)
    assert run.failure == []
