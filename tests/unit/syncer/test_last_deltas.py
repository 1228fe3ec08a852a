"""The syncer holds the last deltas of leaving learners for each fragment's next merge."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from decoupled_diloco.common.net.messages import LAST_DELTA
from decoupled_diloco.syncer.rounds.rounds import Rounds
from decoupled_diloco.syncer.rounds.types import ClosedRound
from rounds_driver import TOKENS, P, RoundsDriver, driven, of


def test_a_last_delta_is_merged_once_and_outside_the_quorum() -> None:
    h = driven()
    stays, leaver = h.workers.values()
    p = h.open_one()
    last = leaver.answer(p, LAST_DELTA, p)
    assert [h.rounds.answer(last) for _ in range(2)] == ["", "unwanted"]
    h.rounds.left(leaver.who, leaver.steps, last.tokens)
    assert not of(h.tick(), ClosedRound)
    h.answer(stays, p)
    assert [a.who for a in of(h.tick(), ClosedRound)[0].answers] == [stays.who, leaver.who]
    account = h.rounds.accounts.ledger.account(leaver.name)
    assert (account.reported, account.merged, account.pending, account.lost) == (30, 20, 0, 10)
    h.rounds.join(*leaver.who, h.now)  # a delayed Hello, after its account was closed
    assert h.rounds.answer(last) == "unwanted"


@pytest.mark.parametrize("during_merge", [False, True])
def test_a_last_delta_is_dropped_if_an_answer_covers_its_work(*, during_merge: bool) -> None:
    h = driven(1)
    p, leaver = h.open_one(), h.workers["w0"]
    h.answer(leaver, p)
    actions = h.rounds.tick(h.now) if during_merge else []
    assert h.rounds.answer(leaver.answer(p, LAST_DELTA, p)) == ""
    (closed,) = of(actions + h.rounds.tick(h.now), ClosedRound)
    assert [a.is_last for a in closed.answers] == [False]
    h.rounds.merged(closed.round.round_id, 0.01)
    assert not h.rounds.open.last_deltas


def test_a_last_delta_cannot_fail_a_merge_twice() -> None:
    h = driven(grace_seconds=0)
    p = h.open_one()
    h.rounds.answer(h.workers["w1"].answer(p, LAST_DELTA, p))
    h.answer(h.workers["w0"], p)
    (closed,) = of(h.rounds.tick(h.now), ClosedRound)
    assert len(closed.answers) == 2
    h.rounds.failed(closed.round.round_id, h.now)
    assert not h.rounds.open.last_deltas


@pytest.mark.parametrize(
    ("codec", "parameters", "names", "held"),
    [("int4", 10**9, 40, 16), ("f32", 10**9, 40, 2), ("int8", 10**6, 40, 16), ("int4", 10**6, 1, 1)],
)
def test_a_flood_of_leavers_takes_bounded_memory(codec: str, parameters: int, names: int, held: int) -> None:
    h = RoundsDriver(Rounds(driven(0, codec_up=codec).rounds.settings, [parameters // P] * P, term=1))
    for number in range(1, 41):
        h.step(leaver := h.join(f"w{number % names}", number))
        h.rounds.answer(leaver.answer(0, LAST_DELTA, 0))
    assert len(h.rounds.open.last_deltas.of(0)) == held


@pytest.mark.parametrize(
    ("forged", "reason"),
    [
        ({"tokens_to": 10**9}, "early"),
        ({"steps_from": 9}, "empty"),
        ({"base_version": 1}, "unwanted"),
        ({"who": ("w0", 7)}, "stranger"),
    ],
)
def test_an_impossible_last_delta_changes_nothing(forged: dict[str, Any], reason: str) -> None:
    h = driven()
    before = h.rounds.accounts.ledger.total()
    assert h.rounds.answer(replace(h.workers["w0"].answer(0, LAST_DELTA, 0), **forged)) == reason
    assert (h.rounds.accounts.ledger.total(), bool(h.rounds.open.last_deltas)) == (before, False)


@pytest.mark.parametrize("stays", [0, 1], ids=["all leave", "one keeps training"])
def test_a_stop_merges_the_last_deltas_and_uses_up_no_steps(stays: int) -> None:
    h = driven(2 + stays, quorum=2)
    h.open_one()
    step, workers = h.rounds.clock.t, list(h.workers.values())
    for leaver in workers[:2]:
        assert [h.rounds.answer(leaver.answer(p, LAST_DELTA, p)) for p in range(P)] == [""] * P
        h.rounds.left(leaver.who, leaver.steps, leaver.steps * TOKENS)
    h.rounds.stop()
    for _ in range(P):
        h.tick()
        for p in list(h.rounds.open.by_fragment):
            h.answer(workers[2], p)
    h.tick()
    total = h.rounds.accounts.ledger.total()
    assert (total.merged, h.rounds.accounts.versions, h.rounds.open.by_fragment) == (total.reported, [1] * P, {})
    assert h.rounds.clock.t == step


def test_an_overdue_stop_merges_the_last_deltas_without_a_learner_that_does_not_answer() -> None:
    h = driven()
    leaver = h.workers["w1"]
    h.rounds.answer(leaver.answer(3, LAST_DELTA, 3))
    h.rounds.left(leaver.who, leaver.steps, leaver.steps * TOKENS)
    h.rounds.stop()
    assert not of(h.tick(), ClosedRound)
    h.rounds.stop(is_overdue=True)
    assert [[a.who for a in closed.answers] for closed in of(h.tick(), ClosedRound)] == [[leaver.who]]
