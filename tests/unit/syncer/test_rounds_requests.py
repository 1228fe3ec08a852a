"""When rounds open and close: pace, quorum, grace window."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

import pytest
from decoupled_diloco.syncer.rounds.membership import SILENCE_SECONDS
from decoupled_diloco.syncer.rounds.types import ClosedRound, Contribution, Requested
from rounds_driver import SIZES, P, driven, of


def test_a_learner_that_keeps_restarting_does_not_postpone_the_first_round_forever() -> None:
    h = driven()
    requested = []
    for incarnation in range(9, 74):
        h.join("restarting", incarnation, step_seconds=0.0)
        for worker in h.workers.values():
            h.step(worker)
        requested += of(h.tick(1.0), Requested)
    assert requested


def test_the_first_round_waits_until_every_welcomed_learner_has_done_one_timed_step() -> None:
    h = driven()
    late = h.join("late", 9, step_seconds=0.0)
    h.step(late)
    assert not of(h.tick(5.0), Requested)
    late.step_seconds = 1.0
    for worker in h.workers.values():
        h.step(worker, 5)
    assert len(of(h.tick(), Requested)) == 1


def test_rounds_keep_the_pace_of_the_typical_learner_however_fast_answers_come() -> None:
    h = driven()
    opened = []
    for tenth in range(200):
        opened += [h.now] * len(of(h.tick(0.1), Requested))
        for worker in h.workers.values():
            h.step(worker, int(tenth % 10 == 0))
            for p in list(h.rounds.open.by_fragment):
                h.answer(worker, p)
        h.tick()
        h.adopt_all()
    gaps = [b - a for a, b in pairwise(opened)]
    assert len(opened) > 10
    assert min(gaps) >= 1.0 - 1e-9


def test_every_fragment_is_requested_every_H_steps() -> None:
    h = driven(1, sync_every=10)
    for half in range(120):
        h.step(h.workers["w0"], half % 2)
        h.tick(0.5)
        for p in list(h.rounds.open.by_fragment):
            h.answer(h.workers["w0"], p)
        h.tick()
        h.adopt_all()
    for fragment in range(P):
        steps = [merge.round.t for merge in h.merges if merge.round.fragment == fragment]
        assert [later - earlier for earlier, later in pairwise(steps)] == [10] * 5


def test_the_clock_changes_gradually() -> None:
    h = driven(1)
    for _ in range(5):
        h.tick(1.0)
        h.step(h.workers["w0"])
    h.workers["w0"].step_seconds = 3.5
    h.tick(1.0)
    h.hear(h.workers["w0"])
    assert h.rounds.step_seconds == 2.0


def test_work_that_a_merge_overwrites_is_lost_at_once() -> None:
    h = driven(grace_seconds=0.0)
    p = h.open_one()
    h.answer(h.workers["w0"], p)
    h.tick()
    account = h.rounds.accounts.ledger.account("w1")
    assert account.lost == pytest.approx(account.reported * SIZES[p] / sum(SIZES), abs=1)


def test_no_more_than_tau_rounds_are_open_and_the_schedule_waits_meanwhile() -> None:
    h = driven(overlap=2)
    h.open_one()
    for _ in range(20):
        h.tick(1.0)
        for worker in h.workers.values():
            h.step(worker)
    assert len(h.rounds.open.by_fragment) == 2
    assert h.rounds.clock.round_id == 2


def test_a_round_closes_at_once_when_every_live_learner_has_answered() -> None:
    h = driven(grace_seconds=1000.0)
    p = h.open_one()
    assert h.answer(h.workers["w0"], p) == ""
    assert not of(h.tick(), ClosedRound)
    assert h.answer(h.workers["w1"], p) == ""
    assert len(of(h.tick(), ClosedRound)[0].answers) == 2


def test_a_slower_learner_is_waited_for_within_the_grace_window_but_the_window_does_not_grow_with_it() -> None:
    h = driven(3, quorum=2, grace_seconds=2.0)
    p = h.open_one()
    h.answer(h.workers["w0"], p)
    h.answer(h.workers["w1"], p)
    assert not of(h.tick(0.5), ClosedRound)
    for worker in h.workers.values():
        h.hear(worker)
    h.answer(h.workers["w2"], p)
    assert len(of(h.tick(), ClosedRound)[0].answers) == 3
    p = h.open_one()
    h.answer(h.workers["w0"], p)
    h.answer(h.workers["w1"], p)
    h.tick()
    waited = 0.0
    while not of(h.tick(0.1), ClosedRound):
        waited += 0.1
        for worker in h.workers.values():
            h.hear(worker)
    assert waited <= 2.1


def test_a_round_that_has_lost_its_quorum_does_not_keep_the_syncer_busy() -> None:
    h = driven(3, quorum=2, grace_seconds=0.1)
    p, idle = h.open_one(), h.workers["w1"]
    h.answer(h.workers["w0"], p)
    h.rounds.heartbeat(replace(idle.heartbeat(), remaining=()), h.now)
    h.tick()
    closes_at = h.rounds.open.by_fragment[p].closes_at
    assert closes_at is not None
    h.rounds.left(idle.who, idle.steps, idle.heartbeat().tokens)
    assert not of(h.tick(closes_at - h.now + 0.01), ClosedRound)
    assert h.rounds.next_deadline(h.now) > h.now


def test_below_the_quorum_nothing_is_merged_and_old_captures_are_dropped_at_each_attempt() -> None:
    h = driven(2, quorum=2)
    p = h.open_one()
    h.answer(h.workers["w0"], p)
    del h.workers["w1"]
    for _ in range(10):
        h.tick(1.0)
        h.step(h.workers["w0"])
    round_ = h.rounds.open.by_fragment[p]
    assert not h.merges
    assert round_.attempt > 1
    assert not round_.answers
    old = h.workers["w0"].answer(round_.round_id, 1, p)
    assert h.rounds.answer(old) == "attempt"
    newcomer = h.join("w2", 77)
    h.step(newcomer, 2)
    assert h.answer(h.workers["w0"], p) == ""
    assert h.answer(newcomer, p) == ""
    assert [a.who[0] for a in of(h.tick(), ClosedRound)[0].answers] == ["w0", "w2"]


@pytest.mark.parametrize("travel_seconds", [0.2, 3.0, 40.0, 400.0])
def test_answers_that_travel_for_longer_than_a_round_are_merged_all_the_same(travel_seconds: float) -> None:
    """Each is of an attempt that was open when it was captured; one that is given up too soon would never be met."""
    h = driven(2, quorum=2)
    under_way: list[tuple[float, Contribution]] = []
    attempts: list[int] = []
    while len(h.merges) < 8:
        assert h.now < 100 + 60 * travel_seconds + 600, "nothing is ever merged"
        for requested in of(h.tick(min(max(0.1, travel_seconds / 50), 2.0)), Requested):
            round_ = requested.round
            for worker in h.workers.values():
                answer = worker.answer(round_.round_id, round_.attempt, round_.fragment)
                under_way.append((h.now + travel_seconds, answer))
        for merge in of(h.actions[-20:], ClosedRound):
            if len(attempts) < len(h.merges) and merge is h.merges[-1]:
                attempts.append(merge.round.attempt)
        h.adopt_all()
        for worker in h.workers.values():
            h.step(worker)
        for _, answer in [pair for pair in under_way if pair[0] <= h.now]:
            h.rounds.answer(answer)
        under_way = [pair for pair in under_way if pair[0] > h.now]
    assert attempts[-3:] == [1, 1, 1], "how long answers take is learned"


def test_while_too_few_are_here_captures_are_made_anew_at_the_usual_pace() -> None:
    h = driven(1, quorum=2)
    h.join("w1", 2)
    h.step(h.workers["w1"], 2)
    h.open_one()
    del h.workers["w1"]
    h.tick(SILENCE_SECONDS)
    seen = []
    for _ in range(30):
        h.step(h.workers["w0"])
        seen.append(len(of(h.tick(1.0), Requested)))
    assert sum(seen[10:]) >= 9


def test_a_stalled_learner_that_says_hello_again_opens_no_round_without_a_clock() -> None:
    h = driven(0)
    h.hear(h.join("w0", 1), age=100.0)
    h.rounds.join("w0", 1, h.now)
    assert h.tick() == []


def test_a_skipped_learner_is_asked_when_the_others_leave() -> None:
    h = driven(2)
    h.rounds.members.by_name["w1"].link.record_request(-1, h.now + 1000, 1)  # its uplink is busy
    h.tick()
    assert h.rounds.wire_requests()[0].deferred == ("w1",)
    h.rounds.left(h.workers["w0"].who, 2, 20)
    assert [h.rounds.wire_request(requested.round).deferred for requested in of(h.tick(), Requested)] == [()]
