"""Which answers count."""

from __future__ import annotations

from dataclasses import replace

import pytest
from decoupled_diloco.common.config import MAX_LAG
from decoupled_diloco.common.run.stored import encode
from decoupled_diloco.syncer.rounds.membership import RESET_AFTER
from decoupled_diloco.syncer.rounds.types import ClosedRound, Lost, OpenRound
from rounds_driver import driven, of


def test_each_reason_of_refusal_is_given_and_changes_nothing() -> None:
    h = driven(2)
    w0 = h.workers["w0"]
    p = h.open_one()
    round_ = h.rounds.open.by_fragment[p]
    good = w0.answer(round_.round_id, round_.attempt, p)
    before = encode(h.rounds.to_record())
    assert h.rounds.open.refusal(replace(good, who=("w0", 999))) == "stranger"
    assert h.rounds.open.refusal(replace(good, round_id=round_.round_id + 1)) == "late"
    assert h.rounds.open.refusal(replace(good, attempt=2)) == "attempt"
    assert h.rounds.open.refusal(replace(good, base_version=round_.version + 1)) == "stale"
    assert h.rounds.open.refusal(replace(good, tokens_to=good.tokens_from)) == "empty"
    assert h.rounds.open.refusal(replace(good, steps_to=good.steps_from)) == "empty"
    assert encode(h.rounds.to_record()) == before
    assert h.rounds.answer(good) == ""
    assert h.rounds.answer(good) == "duplicate"
    h.answer(h.workers["w1"], p)
    h.tick()
    assert h.rounds.answer(good) == "late"

    def next_round_of_p() -> OpenRound:
        while (fragment := h.open_one()) != p:
            merge(fragment)
        return h.rounds.open.by_fragment[p]

    def merge(fragment: int) -> None:
        for worker in h.workers.values():
            h.step(worker)
            assert h.answer(worker, fragment) == ""
        h.tick()
        h.adopt_all()

    h.adopt_all()
    again = next_round_of_p()
    assert h.rounds.open.refusal(replace(good, round_id=again.round_id, base_version=again.version)) == "overlap"
    for _ in range(MAX_LAG):
        merge(p)
        again = next_round_of_p()
    h.step(w0)
    new_work = w0.answer(again.round_id, 1, p)
    assert h.rounds.open.refusal(replace(new_work, base_version=again.version - MAX_LAG)) == ""
    assert h.rounds.open.refusal(replace(new_work, base_version=again.version - MAX_LAG - 1)) == "stale"


def test_an_answer_beyond_what_its_learner_can_have_done_counts_once_it_has_been_reported() -> None:
    h = driven(1)
    p = h.open_one()
    worker = h.workers["w0"]
    worker.steps += 30  # in less than the 3 s after which a silent learner, of one step a second, is lost
    assert h.answer(worker, p) == ""
    assert not of(h.tick(), ClosedRound)
    h.hear(worker)
    assert len(of(h.tick(), ClosedRound)) == 1


@pytest.mark.parametrize(("broker_was_away", "contributors"), [(False, 1), (True, 2)])
def test_after_a_broker_outage_rounds_wait_for_a_late_heartbeat(broker_was_away: bool, contributors: int) -> None:
    h = driven(2)
    p = h.open_one()
    if broker_was_away:
        h.rounds.reconnected()
    early, late = h.workers.values()
    h.step(early, 30)
    late.steps += 30
    assert h.answer(early, p) == h.answer(late, p) == ""
    h.rounds.open.latencies.sync.take(0.01)
    h.tick()
    h.tick(2.5)
    h.hear(late)
    h.tick()
    assert len(h.merges[0].answers) == contributors


def test_deltas_that_overtake_their_heartbeat_cause_no_reset() -> None:
    member = driven(1).rounds.members.by_name["w0"]
    assert not any(member.reject("delta", "unreported") for _ in range(RESET_AFTER))


def test_what_a_learner_did_since_its_last_report_counts() -> None:
    h = driven(1)
    p = h.open_one()
    h.workers["w0"].steps += 2
    assert h.answer(h.workers["w0"], p) == ""
    assert len(of(h.tick(), ClosedRound)) == 1


def test_a_learner_that_lies_about_its_tokens_is_left_out_and_named() -> None:
    h = driven(2, grace_seconds=0.5)
    p = h.open_one()
    round_ = h.rounds.open.by_fragment[p]
    liar = replace(h.workers["w0"].answer(round_.round_id, round_.attempt, p), tokens_to=10**12)
    assert h.rounds.answer(liar) == ""
    h.answer(h.workers["w1"], p)
    h.tick()
    merge = of(h.tick(1.5), ClosedRound)[0]
    assert [a.who[0] for a in merge.answers] == ["w1"]
    assert [a.who[0] for a in merge.unreported] == ["w0"]


def test_an_answer_in_somebodys_name_that_cannot_count_gives_way_to_the_genuine_one() -> None:
    h = driven(1)
    p = h.open_one()
    round_, worker = h.rounds.open.by_fragment[p], h.workers["w0"]
    genuine = worker.answer(round_.round_id, round_.attempt, p)
    assert h.rounds.answer(replace(genuine, tokens_to=10**12, outer_gradient="forged")) == ""
    assert not of(h.tick(), ClosedRound)
    assert h.rounds.answer(genuine) == ""
    assert h.rounds.answer(replace(genuine, tokens_to=10**12)) == "duplicate"
    assert h.rounds.answer(genuine) == "duplicate"
    assert of(h.tick(), ClosedRound)[0].answers == (genuine,)


def test_a_dead_learner_s_complete_answer_is_used_once_and_the_others_are_still_waited_for() -> None:
    h = driven(3, quorum=2, grace_seconds=2.0)
    p = h.open_one()
    h.answer(h.workers["w0"], p)
    dead = h.workers.pop("w0")
    h.answer(h.workers["w1"], p)
    assert not of(h.tick(), ClosedRound)
    for worker in h.workers.values():
        h.hear(worker)
    h.answer(h.workers["w2"], p)
    assert [a.who[0] for a in of(h.tick(), ClosedRound)[0].answers] == ["w0", "w1", "w2"]
    for _ in range(4):
        h.tick(1.0)
        for worker in h.workers.values():
            h.step(worker)
    assert of(h.actions, Lost)[0].member.name == dead.name
    assert all("w0" not in {a.who[0] for a in m.answers} for m in h.merges[1:])


def test_a_learner_at_a_stand_is_not_waited_for() -> None:
    h = driven(2, grace_seconds=1000.0)
    h.hear(h.workers["w1"], age=100.0)
    p = h.open_one() if h.rounds.open.by_fragment else None
    while p is None:
        h.tick(0.5)
        h.step(h.workers["w0"])
        h.hear(h.workers["w1"], age=100.0)
        p = next(iter(h.rounds.open.by_fragment), None)
    h.hear(h.workers["w1"], age=100.0)
    h.answer(h.workers["w0"], p)
    assert len(of(h.tick(), ClosedRound)) == 1


@pytest.mark.parametrize(
    ("usual", "last", "is_outage"), [(0.01, 2, False), (0.01, 4, True), (5, 9, False), (5, 20, True)]
)
def test_a_storage_outage_is_relative_to_the_usual_latency(usual: float, last: float, is_outage: bool) -> None:
    h = driven(1)
    for seconds in [*[usual] * 2 * h.rounds.clock.schedule.P, last]:
        p = h.open_one()
        h.adopt_all()
        h.step(h.workers["w0"])
        assert h.answer(h.workers["w0"], p) == ""
        h.now += 0.001
        (closed,) = of(h.rounds.tick(h.now), ClosedRound)
        h.rounds.merged(closed.round.round_id, 0.01, seconds)
    assert h.rounds.open.by_fragment[h.open_one()].follows_outage == is_outage
