"""Waiting for a state instead of sleeping: what tests of threads, sockets and processes use."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

from decoupled_diloco.common.errors import DilocoError

T = TypeVar("T")
PAUSE_SECONDS = 0.01


def wait_for(predicate: Callable[[], T], what: str, seconds: float = 30, *, pause_seconds: float = PAUSE_SECONDS) -> T:
    """What `predicate` returns, as soon as that is true; AssertionError with the message `what` after so many seconds.

    An exception of the predicate is not caught: a state that cannot come should fail at once.
    """
    deadline = time.monotonic() + seconds
    while True:
        last = predicate()
        if last:
            return last
        if time.monotonic() >= deadline:
            raise AssertionError(f"{what}: not so within {seconds:g} s (last: {last!r})")
        time.sleep(pause_seconds)


def pace(seconds: float) -> None:
    """Stand in for a computation of this length, where the speed of a learner matters."""
    time.sleep(seconds)


def with_growing_timeout(check: Callable[[float], object]) -> None:
    """Call `check(timeout_seconds)` with a timeout that doubles until the check passes.

    For checks of what a call reports once its timeout has passed. The report depends on what was heard until then, so
    a short timeout fails on a busy machine, and a long one wastes time on every other.
    """
    for seconds in (0.5, 1.0, 2.0, 4.0):
        with suppress(AssertionError, DilocoError):
            check(seconds)
            return
    check(8.0)
