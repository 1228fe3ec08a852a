"""Stop signals and the parent-death signal. `join()` installs a handler only on request.

Run as a script, `signals.py PARENT PROGRAM ARGUMENTS` requests the parent-death signal and executes PROGRAM. This
module must therefore import only the standard library.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Any, NoReturn

_STOP = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
STOP_EXIT_CODES = frozenset(128 + number for number in _STOP)
"""Exit codes after a graceful stop. Shells and container engines use the same if the signal kills a process."""
DISMISS_SIGNAL = signal.SIGUSR2
"""The signal that makes a syncer send its learners away and stop. After SIGTERM, they wait for the next syncer."""
REPEAT_SECONDS = 2.0
"""SIGTERMs within this time count as one. Slurm and systemd may signal every process of a job, and a launcher such as
torchrun then forwards its own signal too."""
_received: list[int] = []


def handle_stop_signals(handler: Callable[[int, FrameType | None], object]) -> dict[int, Any]:
    """Install `handler` for SIGINT (Ctrl-C), SIGTERM and SIGHUP (closed terminal); return the previous handlers.

    An ignored SIGHUP, as under nohup, stays ignored.
    """

    def record_and_handle(number: int, frame: FrameType | None) -> None:
        _received.append(number)
        handler(number, frame)

    _received.clear()
    handled = [each for each in _STOP if each != signal.SIGHUP or signal.getsignal(each) is not signal.SIG_IGN]
    return {each: signal.signal(each, record_and_handle) for each in handled}


class ExitOnSecondSigterm:
    """Signal handler that exits immediately on a second SIGTERM, unless it comes within REPEAT_SECONDS of the first."""

    def __init__(self) -> None:
        self._first_at = time.monotonic()

    def __call__(self, number: int, _frame: FrameType | None) -> None:
        if time.monotonic() - self._first_at >= REPEAT_SECONDS:
            os._exit(128 + number)


def is_killed_by_sigterm() -> bool:
    """Return whether SIGTERM has no handler, and this thread could install one."""
    is_main = threading.current_thread() is threading.main_thread()
    return is_main and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


def on_first_sigterm(callback: Callable[[], object]) -> Callable[[], None]:
    """Call `callback` at the next SIGTERM, followed by the handler that is installed now, if any.

    A second SIGTERM, after REPEAT_SECONDS, exits at once. If the signal is ignored or handled outside Python, nothing
    is installed. Returns a function that restores the previous handler.
    """
    previous = signal.getsignal(signal.SIGTERM)
    pid = os.getpid()

    def uninstall() -> None:
        current = signal.getsignal(signal.SIGTERM)
        is_ours = current is handle or isinstance(current, ExitOnSecondSigterm)
        if is_ours and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, previous)

    def handle(number: int, frame: FrameType | None) -> None:
        if signal.getsignal(number) is handle:  # a handler that was installed later stays in charge
            signal.signal(number, ExitOnSecondSigterm())
        # A signal to the process group also kills the DataLoader's workers. PyTorch would then raise from its SIGCHLD
        # handler, in the middle of a step or an upload. Without that handler, it raises when a batch is missing.
        if getattr(signal.getsignal(signal.SIGCHLD), "__module__", "").startswith("torch."):
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        callback()
        if callable(previous):
            previous(number, frame)
        elif os.getpid() != pid:  # a forked worker has no training loop to leave
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)

    if previous not in (None, signal.SIG_IGN):
        signal.signal(signal.SIGTERM, handle)
    return uninstall


def stop_exit_code() -> int:
    """Return the exit code of a command that was stopped before it finished: 128 + the first stop signal.

    If no signal was handled here, the cause is Python's own handler for Ctrl-C.
    """
    return 128 + (_received[0] if _received else signal.SIGINT)


def die_with(parent: int) -> None:
    """Arrange for this process to be killed when its parent process, `parent`, exits.

    On Linux the parent is the thread that started this process, so start children from the main thread.
    """
    if sys.platform == "linux":
        ctypes.CDLL(None, use_errno=True).prctl(1, signal.SIGKILL)  # PR_SET_PDEATHSIG
        if os.getppid() != parent:  # the parent exited before the line above
            os.kill(os.getpid(), signal.SIGKILL)
    else:
        threading.Thread(target=_watch, args=(parent,), name="die-with-parent", daemon=True).start()


def _watch(parent: int) -> None:
    while os.getppid() == parent:
        time.sleep(1)
    os.kill(os.getpid(), signal.SIGKILL)


def execute(command: list[str]) -> NoReturn:
    """Replace this process with `command`, after restoring the default action of the signals that Python ignores."""
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvp(command[0], command)  # noqa: S606 without a shell on purpose
    except OSError as error:
        sys.exit(f"cannot execute {command[0]}: {error.strerror}")


if __name__ == "__main__":
    die_with(int(sys.argv[1]))
    os.execv(sys.argv[2], sys.argv[2:])  # noqa: S606 without a shell on purpose
