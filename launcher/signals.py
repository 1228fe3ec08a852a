"""Signal handling: the first SIGINT, SIGTERM or SIGHUP requests a graceful stop; the second kills the children."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any

from typing_extensions import Self

from ..common.process.signals import handle_stop_signals, stop_exit_code


class StopRequest:
    """Handles stop signals inside its `with` block. The second signal calls `on_second` and exits the process."""

    def __init__(self) -> None:
        self.requested = False
        self.is_by_user = False
        """Whether the signal was SIGINT or SIGHUP. SIGTERM usually comes from a scheduler, which restarts the run."""
        self.on_second: Callable[[], None] = lambda: None
        self.second_message = ""
        """The message that is printed to a terminal when a second stop signal forces an immediate exit."""
        self._before: dict[int, Any] = {}

    def __enter__(self) -> Self:
        self._before = handle_stop_signals(self._on_signal)
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._before.items():
            signal.signal(number, handler)

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        if not self.requested:
            self.requested = True
            self.is_by_user = number != signal.SIGTERM
        elif number != signal.SIGHUP:  # a closing terminal may send SIGHUP twice
            self.on_second()
            if sys.stderr.isatty():
                shown = f"\x1b[?25h\n{self.second_message}\n"  # the live display has hidden the cursor
                with suppress(OSError):
                    os.write(2, os.fsencode(shown))
            os._exit(stop_exit_code())
