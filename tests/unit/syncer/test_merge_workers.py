"""Merges in threads: they wake the loop, and what was computed is not lost at the end."""

from __future__ import annotations

import threading
from typing import Any, cast

import pytest
from decoupled_diloco.common.errors import MergeFailed
from decoupled_diloco.syncer.loop import MergeWorkers
from decoupled_diloco.syncer.protocol.fragment_store import FragmentStore
from decoupled_diloco.syncer.protocol.weighting import Weighting
from waiting import wait_for


class SlowStore:
    """Stands in for a FragmentStore: returns what it is given, or raises it, once it is allowed to."""

    def __init__(self) -> None:
        self.may_end = threading.Event()

    def merge(self, merge: Any, _weighting: Weighting, _pool: object) -> Any:
        self.may_end.wait(30)
        if isinstance(merge, Exception):
            raise merge
        return merge


def started(*merges: Any) -> tuple[MergeWorkers, SlowStore, threading.Event]:
    woken, store = threading.Event(), SlowStore()
    workers = MergeWorkers(2, woken.set)
    for merge in merges:
        workers.start(cast("FragmentStore", store), merge, Weighting((1.0,), (1.0,)))
    return workers, store, woken


def results(workers: MergeWorkers) -> list[Any]:
    return [done.result for done in workers.finished()]


def test_a_finished_merge_wakes_the_loop_and_is_returned_once() -> None:
    workers, store, woken = started("one")
    assert workers.finished() == []
    assert not woken.is_set()
    store.may_end.set()
    wait_for(woken.is_set, "the loop is woken")
    assert results(workers) == ["one"]
    assert workers.finished() == []
    workers.close()


def test_closing_waits_for_merges_under_way_and_drops_those_that_have_not_begun() -> None:
    workers, store, _ = started("one", "two", "three")
    threading.Timer(0.05, store.may_end.set).start()
    workers.close()
    assert results(workers) == ["one", "two"]


def test_a_merge_that_failed_is_a_result_and_any_other_error_is_raised() -> None:
    workers, store, _ = started(MergeFailed("nothing finite"), ValueError("a mistake"))
    store.may_end.set()
    workers.close()
    with pytest.raises(ValueError, match="a mistake"):
        workers.finished()
