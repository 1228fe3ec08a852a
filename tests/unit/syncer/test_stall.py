"""Each storage operation has its own deadline."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
from decoupled_diloco.syncer.storage import stall
from decoupled_diloco.syncer.storage.stall import Watchdog, note_progress, with_progress


@pytest.fixture(autouse=True)
def _only_bytes_buy_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stall, "STALL_SECONDS", -1.0)
    monkeypatch.setattr(stall, "SLOWEST_LOCAL_BYTES_PER_SECOND", 1)


def test_a_small_write_does_not_cut_the_time_of_a_large_one() -> None:
    watchdog = Watchdog()
    with watchdog.operation(10_000), ThreadPoolExecutor() as pool:
        pool.submit(note_progress).result()
        note_progress()
        assert not watchdog.has_stalled()
    with watchdog.operation():
        assert watchdog.has_stalled(), "the next operation does not inherit that time"
    assert not watchdog.has_stalled(), "it is idle"


def test_chunks_count_for_their_own_operation_in_any_thread() -> None:
    watchdog = Watchdog()
    with watchdog.operation(), ThreadPoolExecutor() as pool:
        pool.submit(lambda: list(with_progress([bytes(10_000)]))).result()
        assert watchdog.has_stalled()
        own = with_progress([bytes(10_000)])
        pool.submit(lambda: list(own)).result()
        assert not watchdog.has_stalled()
