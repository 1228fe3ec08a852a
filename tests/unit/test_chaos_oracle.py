"""The oracle of `diloco-lab bench chaos` detects each kind of violation."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from decoupled_diloco.common.net.frames import split
from decoupled_diloco.common.net.messages import Delta, Goodbye, Message, SyncerHeartbeat, Update
from diloco_lab.benchmarks.chaos.faults import schedule
from diloco_lab.benchmarks.chaos.history import PublishedHistory
from diloco_lab.benchmarks.settings import ChaosBench

WHO = ("a", 1)
HEARTBEAT = SyncerHeartbeat(run="r", term=2, state="running", t=2, steps=9, step_seconds=1, versions=(2,), syncer=1)
GOODBYE = Goodbye(run="r", name="a", incarnation=1, reason="finished", local_steps=3, tokens=30)


def merge(version: int, start: int, end: int, payload: bytes = b"x") -> list[Message]:
    common: dict[str, Any] = {"run": "r", "term": 1, "round_id": 0, "fragment": 0, "codec": "f32", **split(payload)[0]}
    common["base_version"] = version - 1
    return [
        Delta(name="a", incarnation=1, attempt=1, tokens_from=start, tokens_to=end, steps_from=0, steps_to=1, **common),
        Update(t=version, version=version, contributors=((*WHO, 1, end),), digest="d", **common),
    ]


def history_with(*more: Message) -> PublishedHistory:
    history = PublishedHistory(1)
    for message in (*merge(1, 0, 10), *merge(2, 12, 20), GOODBYE, *more):
        history.record(message, 0.0)
    return history


def ledger_violations(**changes: object) -> list[str]:
    row = {"name": "a", "tokens_merged": 18, "tokens_reported": 30} | changes
    return list(history_with().ledger_violations({"merges": 2, "learners": [row]} | changes, {WHO: 30}))


def test_a_correct_run_passes() -> None:
    history = history_with(HEARTBEAT, *merge(2, 12, 20))
    assert (list(history.violations()), ledger_violations(), history.missed) == ([], [], 0)
    assert history.lost_tokens({WHO: 5}, {WHO: 25}) == 2 + 5
    assert history_with(merge(4, 20, 25)[1]).missed == 2


@pytest.mark.parametrize(
    ("messages", "expected"),
    [
        (merge(2, 12, 20, b"y"), "published twice"),
        (merge(3, 19, 25), "merged twice"),
        ([replace(HEARTBEAT, versions=(1,))], "began with version 1"),
        ([replace(HEARTBEAT, t=1)], "began with version 2 at step 1"),
        ([HEARTBEAT, *merge(3, 20, 25)], "term 1 published version 3"),
        ([HEARTBEAT, replace(HEARTBEAT, syncer=2)], "two syncers"),
    ],
)
def test_a_changed_or_undone_version_is_found(messages: list[Message], expected: str) -> None:
    (violation,) = history_with(*messages).violations()
    assert expected in violation


@pytest.mark.parametrize("error", [-1, 1])
def test_a_ledger_that_is_off_by_one_is_found(error: int) -> None:
    for name, right in (("tokens_merged", 18), ("tokens_reported", 30), ("merges", 2)):
        (violation,) = ledger_violations(**{name: right + error})
        assert f" {right + error} " in violation


def test_the_seed_determines_the_schedule() -> None:
    assert schedule(ChaosBench(seed=1)) == schedule(ChaosBench(seed=1, faults=30))[:12] != schedule(ChaosBench(seed=2))
