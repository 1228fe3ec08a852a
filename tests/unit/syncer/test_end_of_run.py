"""When the syncer of a finished run exits."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import pytest
from decoupled_diloco.common.config import SLOWEST_BYTES_PER_SECOND, RunSettings, SyncerConfig
from decoupled_diloco.syncer.protocol.end_of_run import MAX_AWAITED, EndOfRun

LEARNER = ("a", 1)
MODEL_BYTES = 5000 * SLOWEST_BYTES_PER_SECOND


def finished(*, is_resumed: bool = False, heard_at: float = 0.0) -> EndOfRun:
    end = EndOfRun(SyncerConfig(settings=RunSettings(), task=None, directory=Path("unused")), MODEL_BYTES)
    end.finish("hash", {} if is_resumed else {LEARNER: heard_at}, 0.0, is_resumed=is_resumed)
    return end


def exit_time(end: EndOfRun, messages_at: Iterable[int], leaves_at: int | None = None) -> int:
    for second in range(1000):
        if second in messages_at:
            end.note_heard(LEARNER, second)
            end.note_activity(second)
        if second == leaves_at:
            end.note_goodbye(LEARNER)
        if end.may_exit(second, second):
            return second
    raise AssertionError("the syncer never exits")


@pytest.mark.parametrize(
    ("messages_at", "leaves_at", "exits_at"),
    [([1], 1, 1), (range(91), 90, 90), ([1, 20], 20, 20), ([1], None, 31), (range(1000), None, 600)],
    ids=["prompt", "slow download", "final evaluation", "crash", "endless requests"],
)
def test_the_syncer_exits_once_its_learners_have_left_or_are_silent(
    messages_at: Iterable[int], leaves_at: int | None, exits_at: int
) -> None:
    assert exit_time(finished(), messages_at, leaves_at) == exits_at


def test_an_observer_gets_time_to_fetch_the_final_model() -> None:
    end = finished()
    end.has_observers = True
    assert exit_time(end, [1, 2, 3], leaves_at=1) == 5


@pytest.mark.parametrize(("heard_at", "exits_at"), [(-30, 3), (-21, 9), (0, 30)])
def test_silence_counts_from_a_learners_own_last_message(heard_at: int, exits_at: int) -> None:
    end = finished(heard_at=heard_at)
    end.has_observers = True
    end.note_heard(("another", 1), 1)
    end.note_activity(1)
    assert exit_time(end, []) == exits_at


def test_an_outage_of_the_hub_is_not_silence_but_cannot_delay_the_exit_forever() -> None:
    assert not finished().may_exit(now=1, real=599)
    assert finished().may_exit(now=1, real=600)


def test_a_restarted_syncer_gives_its_learners_time_to_start() -> None:
    assert exit_time(finished(is_resumed=True), []) == 30 + 65, "they load a model of 655 MB"
    assert exit_time(finished(is_resumed=True), [5]) == 15


def test_a_script_that_starts_late_has_the_usual_time_to_finish() -> None:
    end = finished(is_resumed=True)
    end.first_peer_seconds = 600
    assert exit_time(end, range(650, 701)) == 710


def test_a_restarted_learner_is_awaited_in_place_of_its_predecessor() -> None:
    end = finished()
    assert end.wait_for(("a", 2), 0.0)
    end.note_goodbye(LEARNER)
    assert not end.may_exit(10, 10)
    end.note_goodbye(("a", 2))
    assert end.may_exit(10, 10)


def test_invented_names_cannot_exhaust_memory() -> None:
    end = finished()
    assert sum(end.wait_for((f"n{number}", 1), 0.0) for number in range(2 * MAX_AWAITED)) == MAX_AWAITED - 1


@pytest.mark.parametrize(("downloads_until", "exits_at"), [(1, 601), (3000, 3600), (9000, 5600)])
def test_a_download_postpones_the_exit_by_a_time_that_grows_with_the_model(downloads_until: int, exits_at: int) -> None:
    end = finished()
    end.has_observers = True
    second = 0
    while not end.may_exit(second, second):
        second += 1
        end.note_activity(second, is_downloading=second <= downloads_until)
    assert second == exits_at


def test_a_dismissal_waits_while_last_deltas_arrive() -> None:
    end = finished()
    end.dismissed_at = 10.0
    assert end.is_dismissal_overdue(40)
    end.note_last_delta(100)
    assert not end.is_dismissal_overdue(129)
    assert end.is_dismissal_overdue(130)
