"""A run that does not move and a sender whose messages are rejected: both hear why, over real sockets and a store."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import scripted_learner
from decoupled_diloco.broker.broker import Broker
from decoupled_diloco.common.config import BrokerConfig
from decoupled_diloco.common.net.messages import Call, Notice, SyncerHeartbeat, Welcome
from decoupled_diloco.common.registry.registry import read_status
from decoupled_diloco.common.tensors.fragments import Layout
from decoupled_diloco.launcher.embedded_redis import EmbeddedRedis
from decoupled_diloco.syncer.protocol import core
from decoupled_diloco.syncer.rounds import membership
from decoupled_diloco.syncer.status import advice, rejections, tracker
from scripted_learner import LAYOUT, ScriptedLearner
from syncer_run import SyncerRun, settings, syncer_run
from transport import BrokerChild, free_port
from waiting import wait_for


@pytest.fixture(autouse=True)
def quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    """SyncerHeartbeats come fast, and patience is short, so that tests need not wait for them."""
    monkeypatch.setattr(core, "HEARTBEAT_SECONDS", 0.05)
    monkeypatch.setattr(advice, "PATIENCE_SECONDS", 0.3)
    monkeypatch.setattr(advice, "BUSY_SECONDS", 0.3)
    monkeypatch.setattr(advice, "PATIENCE_ROUNDS", 0)
    monkeypatch.setattr(rejections, "REPEATED_SECONDS", 0.0)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[str]:
    made = EmbeddedRedis(tmp_path / "store")
    made.start()
    yield made.url
    made.stop()


@pytest.fixture
def run(tmp_path: Path) -> Iterator[SyncerRun]:
    with syncer_run(tmp_path) as made:
        yield made


def blocked(run: SyncerRun) -> str:
    status = run.core.status.latest
    return (status and status.run.blocked) or ""


def joined(run: SyncerRun, names: str) -> list[ScriptedLearner]:
    learners = [run.learner(name) for name in names]
    for learner in learners:
        learner.join()
    return learners


def trains(learners: list[ScriptedLearner], broken: set[str], enough: Callable[[], Any]) -> Callable[[], Any]:
    """A predicate for `wait_for`: each learner reports and answers every attempt, until `enough` is true.

    The deltas of the learners in `broken` have a scale that is not a number.
    """
    answered: set[tuple[str, int, int]] = set()

    def predicate() -> Any:
        for learner in learners:
            learner.listen()
            newest = next((m for m in reversed(learner.heard) if isinstance(m, SyncerHeartbeat)), None)
            for call in newest.calls if newest else ():
                answer(learner, learner.newest(call))
            learner.heartbeat()
        return enough()

    def answer(learner: ScriptedLearner, call: Call) -> None:
        turn = (learner.name, call.slot, call.attempt)
        if turn not in answered:
            answered.add(turn)
            learner.versions[call.fragment] = call.version
            learner.step()
            payload = bytes(learner.delta(call).payload)
            learner.bulk.send(
                learner.delta(call, payload=b"\xc0\x7f" + payload[2:] if learner.name in broken else payload)
            )

    return predicate


def test_one_of_three_with_invalid_deltas_blocks_a_quorum_of_three_and_is_named_in_store_events_and_notice(
    tmp_path: Path, store: str
) -> None:
    with syncer_run(tmp_path, store, quorum=3, fragments=1, overlap=1) as run:
        learners = joined(run, "abc")
        wild: set[str] = set()

        def seen() -> dict[str, Any]:
            return read_status(store, "run")

        wait_for(trains(learners, wild, lambda: sum(run.coordinator.rounds.accounts.versions) >= 1), "it merges")
        wild.add("c")

        def told() -> Any:
            status = seen()  # 0 of 3 in the moment after an attempt began
            named = "has 2 of the 3 deltas that --quorum requires" in status["run"].get("blocked", "")
            return status if named and status["learners"]["c"]["rejected_reason"] else None

        status = wait_for(trains(learners, wild, told), "the run says that it is blocked")
        assert "those of c are rejected" in status["run"]["blocked"]
        assert "scale" in status["run"]["blocked"]
        assert status["learners"]["c"]["rejected_reason"].startswith("delta scale")
        assert status["learners"]["c"]["rejected"] >= rejections.REPEATED
        assert status["learners"]["a"]["rejected_reason"] == ""
        notice = learners[2].wait(Notice, lambda w: w.kind == "messages_rejected")
        assert "delta scale" in notice.message
        wild.clear()
        kinds = wait_for(
            trains(learners, wild, lambda: [e["kind"] for e in seen()["events"] if "blocked" in e["kind"]][1:]),
            "it moves again",
        )
        assert kinds == ["unblocked"]


def test_a_run_whose_learners_report_no_tokens_reports_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scripted_learner, "TOKENS", 0)
    with syncer_run(tmp_path, fragments=1, overlap=1) as run:
        learners = joined(run, "ab")

        def told() -> Any:
            notices = [m for m in learners[0].heard if isinstance(m, Notice) and m.kind == "messages_rejected"]
            return notices if "those of a, b do not count, because 0 tokens are reported" in blocked(run) else []

        [notice] = wait_for(trains(learners, set(), told), "both hear why")
        assert "empty: it covers 0 tokens" in notice.message


def test_a_learner_whose_reports_cannot_be_read_hears_it_and_the_run_names_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(membership, "SILENCE_SECONDS", 0.5)
    with syncer_run(tmp_path) as run:
        [a] = joined(run, "a")
        what = "field: loss of a learner_heartbeat must be a finite number"

        def told() -> bool:
            a.heartbeat(loss=1e16)
            return what in blocked(run)

        wait_for(told, "the run says why it does not move")
        wait_for(lambda: told() and "a is silent" in blocked(run), "the learner counts as lost")
        assert what in a.wait(Notice, lambda w: w.kind == "messages_rejected").message
        wait_for(trains([a], set(), lambda: not blocked(run)), "reports that can be read make it move")


def test_a_flood_is_answered_by_one_notice_and_who_never_said_hello_by_none(run: SyncerRun) -> None:
    [a] = joined(run, "a")
    stranger = run.learner("x", 9)
    for sender in (a, stranger):
        before = run.rejected["field"]

        def rejected(sender: ScriptedLearner = sender, before: int = before) -> bool:
            sender.heartbeat(loss=1e16)
            sender.listen()
            return run.rejected["field"] >= before + 30

        wait_for(rejected, "thirty are rejected")
    a.wait(Notice, lambda w: w.kind == "messages_rejected")
    assert a.hello().verdict == "welcome"
    assert not [w for w in a.heard if isinstance(w, Notice) and w.kind == "messages_rejected"][1:]
    assert not [w for w in stranger.heard if isinstance(w, Welcome | Notice)]
    assert stranger.hello().verdict == "welcome", "this is the first that it hears"


def test_a_newcomer_whose_layout_is_none_hears_of_it(run: SyncerRun) -> None:
    joined(run, "a")
    tensor = replace(LAYOUT.tensors[0], name="a\x1b[31m\n")
    newcomer = run.learner("b", 2)
    newcomer.wait(SyncerHeartbeat)
    welcome = newcomer.hello(Layout((tensor, *LAYOUT.tensors[1:])))
    assert welcome.verdict == "refused"
    assert "layout: a tensor's name" in welcome.reason


def test_a_learner_that_was_chosen_to_begin_the_run_and_sends_nothing_is_named(run: SyncerRun) -> None:
    a = run.learner("a")
    a.wait(SyncerHeartbeat)
    what = "a was chosen to send version 0"
    wait_for(lambda: a.hello().verdict == "seed" and what in blocked(run), "it is named")
    a.join()
    wait_for(trains([a], set(), lambda: not blocked(run)), "it moves")


def test_a_broker_that_is_away_is_reported_and_its_return(tmp_path: Path) -> None:
    port = free_port()
    broker = Broker(BrokerConfig(port=port))
    broker.start()
    run = SyncerRun(tmp_path, port, settings())
    run.start()
    try:
        [a] = joined(run, "a")
        broker.stop()
        broker.join()
        wait_for(lambda: f"the broker at tcp://127.0.0.1:{port} does not respond" in blocked(run), "it says so")
        broker = Broker(BrokerConfig(port=port))
        broker.start()
        wait_for(trains([a], set(), lambda: not blocked(run)), "it moves again")
    finally:
        run.close()
        broker.stop()


def test_a_broker_that_does_not_move_is_named_by_the_syncer_although_its_connections_are_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tracker, "ECHO_SECONDS", 0.5)
    with BrokerChild() as broker:
        run = SyncerRun(tmp_path, broker.address.port, settings())
        run.start()
        try:
            [learner] = joined(run, "a")
            broker.stop_in_its_tracks()
            wait_for(
                lambda: "not even this syncer's own heartbeats" in blocked(run), "the syncer says what it waits for"
            )
            assert run.syncer.transport.proven
            assert f"nothing returns from the broker at {run.address}" in blocked(run)
            broker.go_on()
            wait_for(trains([learner], set(), lambda: not blocked(run)), "it moves again")
        finally:
            broker.go_on()
            run.close()
        assert run.failure == []
