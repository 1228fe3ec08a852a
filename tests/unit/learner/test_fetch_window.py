"""The window of a fetch: it follows the path's rate, and waits for what is still under way."""

from __future__ import annotations

import pytest
from decoupled_diloco.common.config import CHUNK_BYTES
from decoupled_diloco.learner.protocol.public_model import FetchWindow


def measured(rate: float, seconds: float = 1.0) -> FetchWindow:
    window = FetchWindow()
    window.request(0, 0.0)
    window.receive(int(rate * seconds), seconds, is_requested=True)
    return window


@pytest.mark.parametrize(("rate", "chunks"), [(2**17, 1 / 8), (2**20, 1), (2**22, 4), (2**30, 64)])
def test_as_much_is_under_way_as_arrives_in_a_second_within_limits(rate: float, chunks: float) -> None:
    window = measured(rate)
    assert window.room(0) == chunks * CHUNK_BYTES
    assert window.room(CHUNK_BYTES) == (chunks - 1) * CHUNK_BYTES


def test_a_chunk_that_a_slow_line_still_carries_is_not_requested_again() -> None:
    window = measured(100_000, 10.0)
    window.request(0, 10.0)
    assert not window.expires(CHUNK_BYTES, 40.0)
    assert window.expires(CHUNK_BYTES, 42.0)


def test_before_anything_came_a_slow_line_is_assumed() -> None:
    window = FetchWindow()
    window.request(0, 0.0)
    assert not window.expires(CHUNK_BYTES, 3.4)
    assert window.expires(CHUNK_BYTES, 3.5)
    assert not window.expires(CHUNK_BYTES, 6.9)
    assert window.expires(CHUNK_BYTES, 7.0)


def test_on_a_fast_line_a_lost_chunk_is_requested_again_after_a_second_then_after_two() -> None:
    window = measured(1e9)
    window.request(0, 1.0)
    assert not window.expires(CHUNK_BYTES, 1.9)
    assert window.expires(CHUNK_BYTES, 2.0)
    window.request(0, 2.0)
    assert not window.expires(CHUNK_BYTES, 3.9)
    assert window.expires(CHUNK_BYTES, 4.0)


def test_updates_for_all_learners_show_the_rate_but_do_not_hide_that_a_requested_chunk_is_lost() -> None:
    window = measured(1e9)
    window.request(0, 1.0)
    for tenth in range(11, 20):
        window.receive(1000, tenth / 10, is_requested=False)
    assert window.expires(1000, 2.0)
