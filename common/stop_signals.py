"""Signals that request a stop. Only the commands handle them; a program that calls join() keeps its own handlers."""

from __future__ import annotations

import signal
from collections.abc import Callable
from types import FrameType
from typing import Any

_STOP = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
STOP_EXIT_CODES = frozenset(128 + number for number in _STOP)
"""Exit codes after a graceful stop. Shells and container engines use the same if the signal kills a process."""
_received: list[int] = []


def handle_stop_signals(handler: Callable[[int, FrameType | None], object]) -> dict[int, Any]:
    """Call `handler` at SIGINT (Ctrl-C), SIGTERM and SIGHUP (closed terminal); returns the former handlers.

    SIGHUP stays ignored where it is, as under nohup.
    """

    def record_and_handle(number: int, frame: FrameType | None) -> None:
        _received.append(number)
        handler(number, frame)

    _received.clear()
    handled = [each for each in _STOP if each != signal.SIGHUP or signal.getsignal(each) is not signal.SIG_IGN]
    return {each: signal.signal(each, record_and_handle) for each in handled}


def stop_exit_code() -> int:
    """Return the exit code of a command that was stopped before it finished: 128 + the first stop signal.

    If no signal was handled here, the cause is Python's own handler for Ctrl-C.
    """
    return 128 + (_received[0] if _received else signal.SIGINT)
