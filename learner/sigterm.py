"""A session's response to SIGTERM, which schedulers send some seconds before they stop a machine."""

from __future__ import annotations

import inspect
import os
import signal
from collections.abc import Callable, Sequence
from itertools import pairwise
from types import FrameType

from ..common.config import COPY_VARIABLE
from ..common.process import outcome
from ..common.process.signals import is_killed_by_sigterm, on_first_sigterm


class SigtermHandler:
    """Delays SIGTERM until the next session.step(), so that the learner can upload its unmerged work.

    There are three cases:

    * The script passed `leave_on_sigterm=True`, or loops over Session.steps(). step() returns False, and the script or
      steps() closes the session.
    * It did not, one of our launchers started it, and it has no handler of its own. It would mistake False for the end
      of the run, so step() closes the session and raises SystemExit (`exits_script`).
    * Otherwise, no handler is installed.
    """

    def __init__(self) -> None:
        self.exits_script = self.leave_on_sigterm = False
        self._restore: Callable[[], None] | None = None

    def install(self, on_signal: Callable[[], None], *, leave_on_sigterm: bool) -> None:
        self.uninstall()
        self.leave_on_sigterm = leave_on_sigterm
        is_launched = COPY_VARIABLE in os.environ or outcome.VARIABLE in os.environ
        self.exits_script = is_launched and not leave_on_sigterm and is_killed_by_sigterm()
        if leave_on_sigterm or self.exits_script:
            self._restore = on_first_sigterm(on_signal)

    def uninstall(self) -> None:
        """Restore the previous handler, once there is no work left to upload."""
        if self._restore is not None:
            self._restore()
            self._restore = None


def includes_signal_handler(frames: Sequence[FrameType]) -> bool:
    """Return whether one of a traceback's frames, outermost first, is that of a signal handler.

    A handler may have uninstalled itself. It is then recognized by its argument: the frame that it has interrupted.
    """
    handlers = {getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()}
    for caller, frame in pairwise(frames):
        names, variadic, _, values = inspect.getargvalues(frame)
        rest = values.get(variadic or "")
        arguments = [*map(values.get, names), *(rest if isinstance(rest, tuple) else ())]
        if frame.f_code in handlers or any(argument is caller for argument in arguments):
            return True
    return False
