"""Process startup shared by the built-in learner and the evaluator: stop signals, and a check of the device."""

from __future__ import annotations

import signal
import threading
from types import FrameType

import torch

from ...common.errors import SettingError, Unavailable
from ...common.process.signals import ExitOnSecondSigterm, handle_stop_signals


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


def check_device(device: str) -> torch.device:
    """Parse and test a torch device. Raise SettingError if it is unknown, or Unavailable if this machine lacks it."""
    try:
        place = torch.device(device)
    except RuntimeError as error:
        raise SettingError(f"--device {device} is unknown; choose cpu, cuda, or cuda:N (N counts from 0)") from error
    try:
        torch.empty(1, dtype=torch.float32, device=place)
    except (RuntimeError, AssertionError, NotImplementedError) as error:
        raise Unavailable(f"--device {device} cannot be used here: {str(error).splitlines()[0]}") from error
    return place
