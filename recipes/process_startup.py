"""Stop signals of the built-in learner and the evaluator."""

from __future__ import annotations

import signal
import threading
from types import FrameType

from ..common.process.signals import ExitOnSecondSigterm, handle_stop_signals


class StopFlag:
    """Flag that SIGTERM, SIGINT or SIGHUP sets.

    While `interrupts` is true, a signal raises KeyboardInterrupt in the main thread; otherwise it only sets
    `requested`. A second signal terminates the process, except SIGHUP, which a closing terminal may send twice.
    """

    def __init__(self) -> None:
        self.requested = threading.Event()
        self.interrupts = True
        handle_stop_signals(self)

    def __call__(self, number: int, _frame: FrameType | None) -> None:
        self.requested.set()
        if number == signal.SIGTERM:
            signal.signal(number, ExitOnSecondSigterm())
        else:
            signal.signal(number, signal.SIG_IGN if number == signal.SIGHUP else signal.SIG_DFL)
        if self.interrupts:
            raise KeyboardInterrupt
