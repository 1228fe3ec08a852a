"""The end of a run, resumes and stops."""

from __future__ import annotations

from dataclasses import replace

import pytest
from decoupled_diloco.syncer.protocol.end_of_run import describe_missing_work
from decoupled_diloco.syncer.rounds import ending, open_rounds
from decoupled_diloco.syncer.rounds.rounds import Rounds
from decoupled_diloco.syncer.rounds.types import Abandoned, ClosedRound, Drained
from records import reread
from rounds_driver import SIZES, P, RoundsDriver, driven, of


def test_the_end_requests_every_fragment_once_more_and_gives_up_what_nobody_answers() -> None:
    h = driven(1, steps=1)
    worker = h.workers["w0"]
    for _ in range(60):
        h.tick(1.0)
        h.step(worker)
        for p in list(h.rounds.open.by_fragment):
            if p != 2:
                h.answer(worker, p)
        h.tick()
        h.adopt_all()
        if h.rounds.ending.state == "drained":
            break
    assert h.rounds.ending.state == "drained"
    assert [u.round.fragment for u in of(h.actions, Abandoned)] == [2]
    assert len(of(h.actions, Drained)) == 1
    assert all(v >= 1 for p, v in enumerate(h.rounds.accounts.versions) if p != 2)
    assert h.rounds.clock.t == 1


def draining_with_one_round_left_open() -> RoundsDriver:
    """Two learners and a quorum of two; global step T is reached while the second round still waits for answers."""
    h = driven(2, quorum=2, steps=4)
    for worker in h.workers.values():
        assert h.answer(worker, h.open_one()) == ""
    h.tick()
    left = h.open_one()
    while h.rounds.is_running:
        h.tick(0.5)
        for worker in h.workers.values():
            h.step(worker)
    assert not h.rounds.open.by_fragment[left].drains
    return h


@pytest.mark.parametrize("dead", [["w1"], ["w0", "w1"]], ids=["one of two dies", "both die"])
def test_the_end_also_gives_up_a_round_that_was_open_before_it_and_finds_no_quorum_any_more(dead: list[str]) -> None:
    h = draining_with_one_round_left_open()
    for name in dead:
        del h.workers[name]
    for _ in range(60):
        h.tick(1.0)
        for worker in h.workers.values():
            h.step(worker)
            for p in list(h.rounds.open.by_fragment):
                h.answer(worker, p)
    assert h.rounds.ending.state == "drained"
    assert sorted(u.round.fragment for u in of(h.actions, Abandoned)) == list(range(P))
    assert not h.rounds.open.by_fragment


@pytest.mark.parametrize("answering", [True, False])
def test_the_end_asks_for_no_more_fragments_at_once_than_a_heartbeat_can_name(
    answering: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(open_rounds, "most_requests", lambda _fragments, _learners: 1)
    monkeypatch.setattr(ending, "DRAIN_SECONDS", 2.5)
    monkeypatch.setattr(ending, "DRAIN_ATTEMPTS", 0)
    h = driven(1, steps=1, overlap=1)
    for _ in range(40):
        h.tick(1.0)
        h.step(h.workers["w0"])
        for p in list(h.rounds.open.by_fragment) if answering or h.rounds.is_running else []:
            h.answer(h.workers["w0"], p)
        assert len(h.rounds.open.by_fragment) <= 1
        h.tick()
        h.adopt_all()
    assert h.rounds.ending.state == "drained"
    assert sorted(u.round.fragment for u in of(h.actions, Abandoned)) == ([] if answering else list(range(P)))


@pytest.mark.parametrize(
    ("ends_at", "returns_at", "drained_at"), [(5, None, 30), (28, None, 30), (40, None, 41), (5, 29, 31), (21, 25, 27)]
)
def test_the_last_rounds_wait_until_a_learner_has_been_silent_for_30_seconds(
    ends_at: int, returns_at: int | None, drained_at: int
) -> None:
    h = driven(2)
    near, far = h.workers.values()
    second = 0
    while h.rounds.ending.state != "drained":
        second += 1
        h.now += 1
        back_for = -1 if returns_at is None else second - returns_at
        h.step(near)
        if back_for >= 0:
            h.step(far)
        for p in list(h.rounds.open.by_fragment):
            h.answer(near, p)
            if back_for >= 2:  # its upload takes time
                h.answer(far, p)
        if second == ends_at:
            h.rounds.end_early("stopped", h.now)
        h.tick()
        h.adopt_all()
    assert second == drained_at
    assert [far.who in h.rounds.accounts.contributors[p] for p in range(P)] == [returns_at is not None] * P


def test_a_resumed_machine_continues_with_books_and_versions() -> None:
    h = driven(1)
    worker = h.workers["w0"]
    p = h.open_one()
    h.answer(worker, p)
    h.tick()
    saved = reread(h.rounds.to_record())
    resumed = Rounds(h.rounds.settings, SIZES, term=2)
    resumed.resume(saved, h.now)
    assert resumed.accounts.versions == h.rounds.accounts.versions
    assert resumed.accounts.ledger.account("w0") == h.rounds.accounts.ledger.account("w0")
    assert resumed.clock.round_id <= h.rounds.clock.round_id


def test_a_finished_run_that_is_extended_trains_all_added_steps() -> None:
    def finish(h: RoundsDriver) -> int:
        """Return the number of inner steps up to the end."""
        worker = h.workers["w0"]
        while h.rounds.ending.state != "drained":
            h.step(worker)
            for p in list(h.rounds.open.by_fragment):
                h.answer(worker, p)
            h.tick(1.0)
            h.adopt_all()
        return worker.steps

    def resumed(h: RoundsDriver) -> RoundsDriver:
        rounds = Rounds(replace(h.rounds.settings, steps=80), SIZES, term=h.rounds.term + 1)
        rounds.resume(reread(h.rounds.to_record()), h.now)
        return RoundsDriver(rounds, now=h.now)

    first = driven(1, steps=40, sync_every=20)
    finish(first)
    second = resumed(resumed(first))  # the extension survives a restart
    assert second.rounds.settings == replace(first.rounds.settings, steps=80)
    second.join("w0", 2)
    assert 40 <= finish(second) <= 43


def test_a_learner_that_comes_back_under_its_name_after_a_resume_leaves_nothing_pending_of_its_former_life() -> None:
    h = driven(2)
    h.step(h.workers["w0"], 3)
    resumed = RoundsDriver(Rounds(h.rounds.settings, SIZES, term=2), now=h.now)
    resumed.rounds.resume(reread(h.rounds.to_record()), h.now)
    before = resumed.rounds.accounts.ledger.account("w0")
    assert before.pending > 0
    resumed.join("w0", 77)
    resumed.tick()
    after = resumed.rounds.accounts.ledger.account("w0")
    assert (after.pending, after.lost) == (0, before.lost + before.pending)
    assert resumed.rounds.accounts.ledger.account("w1") == h.rounds.accounts.ledger.account("w1"), (
        "nobody else is touched"
    )


def test_a_syncer_that_stops_opens_no_new_round() -> None:
    h = driven(2)
    p = h.open_one()
    h.rounds.stop()
    for worker in h.workers.values():
        h.step(worker)
        h.answer(worker, p)
    assert of(h.tick(), ClosedRound)
    for _ in range(10):
        h.tick(1.0)
        for worker in h.workers.values():
            h.step(worker)
    assert not h.rounds.open.by_fragment


def test_a_syncer_that_stops_sleeps_until_something_is_due() -> None:
    h = driven(2, quorum=2)
    h.open_one()
    h.rounds.stop()
    for _ in range(30):
        h.tick(0.1)
        for worker in h.workers.values():
            h.hear(worker)
        assert h.rounds.next_deadline(h.now) > h.now


def test_a_step_that_is_said_to_take_no_time_at_all_does_not_move_the_global_step() -> None:
    h = driven(1)
    h.open_one()
    h.workers["w0"].step_seconds = 5e-324
    h.hear(h.workers["w0"])
    h.tick(1.0)
    assert h.rounds.clock.t == h.workers["w0"].steps


@pytest.mark.parametrize("answers", [True, False])
def test_the_first_round_after_a_restart_waits_briefly_for_a_stalled_learner(answers: bool) -> None:
    h = driven(2, grace_seconds=2.0)
    saved, h.rounds = h.rounds.to_record(), Rounds(h.rounds.settings, SIZES, 2)
    h.rounds.resume(saved, h.now)
    busy, stalled = h.workers.values()
    for worker in (busy, stalled):
        h.rounds.join(*worker.who, h.now)
        h.step(worker, 50)
    h.hear(stalled, age=60.0)
    h.tick()
    assert h.answer(busy, 0) == ""
    h.tick()
    assert not h.merges
    if answers:
        assert h.answer(stalled, 0) == ""
    h.tick(0.0 if answers else 2.0)
    assert len(h.merges[0].answers) == 1 + answers


@pytest.mark.parametrize("is_idle", [True, False], ids=["it has nothing left to send", "it does not answer"])
def test_only_work_that_misses_a_last_round_is_reported_as_missing(is_idle: bool) -> None:
    h = driven(2, steps=4)
    punctual, late = h.workers.values()
    for _ in range(60):
        h.tick(1.0)
        if h.rounds.is_running:
            h.step(punctual)
            h.step(late)
        else:
            h.adopt_all()
            h.step(punctual)
            h.rounds.heartbeat(replace(late.heartbeat(), remaining=() if is_idle else tuple(range(P))), h.now)
            for p in list(h.rounds.open.by_fragment):
                h.answer(punctual, p)
    assert h.rounds.ending.state == "drained"
    assert h.rounds.accounts.ledger.account(late.name).merged == 0
    assert (f"tokens of {late.name}" in describe_missing_work(h.rounds)) != is_idle
