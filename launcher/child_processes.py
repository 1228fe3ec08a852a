"""Start, monitor, restart (with exponential backoff) and stop child processes.

Each child leads its own session, so that Ctrl-C in a terminal reaches only the parent, and is killed with its parent
(common/process/signals.py).
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from pathlib import Path

from ..common.config import without_options
from ..common.errors import DilocoError, LimitReached
from ..common.process.limits import limit_of
from ..common.process.signals import STOP_EXIT_CODES

FIRST_DELAY_SECONDS = 0.5
LONGEST_DELAY_SECONDS = 30.0
_SETTLED_SECONDS = 60.0
"""The backoff is reset once a child has run this long."""
_START_SECONDS = 15.0
"""A child that exits on its own within this time counts as a false start."""
_POLL_SECONDS = 0.02
_CRASHES = frozenset(
    {
        signal.SIGABRT,
        signal.SIGBUS,
        signal.SIGFPE,
        signal.SIGILL,
        signal.SIGSEGV,
        signal.SIGSYS,
        signal.SIGTRAP,
        signal.SIGXCPU,
        signal.SIGXFSZ,
    }
)
"""Signals that indicate a crash; all other signals come from other processes."""
Launch = Callable[[], subprocess.Popen[bytes]]


class Child:
    """A child process and its restart backoff.

    Args:
        name: Name of the process.
        launch: Starts the process without blocking. May raise DilocoError or OSError.
        is_working: Returns whether the process has begun working since its last start. Until then, even an external
            kill counts as a false start, because it may come from the OOM killer.
    """

    def __init__(self, name: str, launch: Launch, is_working: Callable[[], bool] | None = None) -> None:
        self.name = name
        self.process: subprocess.Popen[bytes] | None = None
        self.code = 0
        """Last exit code: -N if killed by signal N, or 1 if the launch failed."""
        self.reason = ""
        """Error message if the launch failed."""
        self.ran_seconds = 0.0
        self.starts = 0
        self.false_starts = 0
        """Number of consecutive starts that failed within `_START_SECONDS` or before any work was done."""
        self.restart_at: float | None = None
        self._launch, self._is_working = launch, is_working
        self._launched_at = 0.0
        self._delay = FIRST_DELAY_SECONDS

    def start(self, now: float) -> None:
        self.restart_at, self._launched_at = None, now
        self.starts += 1
        self.process = self._launch()

    def poll(self, now: float) -> bool:
        """Restart the process if a restart is due, and check whether it has exited.

        A failure schedules the next restart. After exit code 0, the caller must call `schedule_restart`.

        Returns:
            True if the process has exited since the last call, or could not be restarted.
        """
        if self.restart_at is not None and now >= self.restart_at:
            try:
                self.start(now)
            except (DilocoError, OSError) as error:
                self._exited(1, now, str(error))
                return True
        code = None if self.process is None else self.process.poll()
        if code is not None:
            self._exited(code, now)
        return code is not None

    def _exited(self, code: int, now: float, reason: str = "") -> None:
        self.process, self.code, self.reason, self.ran_seconds = None, code, reason, now - self._launched_at
        if self.ran_seconds >= _SETTLED_SECONDS:
            self._delay = FIRST_DELAY_SECONDS
        self.false_starts = self.false_starts + 1 if self._is_false_start() else 0
        if code != 0:
            self.schedule_restart(now)

    def describe_exit(self) -> str:
        return self.reason or (f"killed by signal {-self.code}" if self.code < 0 else f"exit code {self.code}")

    def describe_restart(self) -> str:
        return f"restarting in {max(0.0, (self.restart_at or 0.0) - time.monotonic()):.1f} s"

    def schedule_restart(self, now: float) -> None:
        """Schedule a restart after a delay that doubles each time, until the child has run for `_SETTLED_SECONDS`."""
        self.restart_at = now + self._delay
        self._delay = min(2 * self._delay, LONGEST_DELAY_SECONDS)

    def _is_false_start(self) -> bool:
        if self.code in STOP_EXIT_CODES:
            return False
        by_itself = self.code > 0 or -self.code in _CRASHES
        if by_itself and self.ran_seconds < _START_SECONDS:
            return True
        return self.code != 0 and self._is_working is not None and not self._is_working()


class ChildProcesses:
    """All children by name, in the order of their first start."""

    def __init__(self) -> None:
        self.children: dict[str, Child] = {}

    def add(self, name: str, launch: Launch, is_working: Callable[[], bool] | None = None) -> Child:
        """Start a child that `poll` will keep restarting. Exceptions from `launch` propagate."""
        child = self.children[name] = Child(name, launch, is_working)
        child.start(time.monotonic())
        return child

    def poll(self, now: float) -> list[Child]:
        """Perform due restarts, and return the children that have exited since the last call."""
        return [child for child in self.children.values() if child.poll(now)]

    def running(self, names: Container[str] | None = None) -> dict[str, int]:
        """Return the pid of each running child by name, optionally restricted to `names`."""
        children = [child for name, child in self.children.items() if names is None or name in names]
        return {child.name: child.process.pid for child in children if child.process and child.process.poll() is None}

    def wait(self, names: Container[str], deadline: float, is_interrupted: Callable[[], bool] = lambda: False) -> None:
        """Wait until all of `names` have exited, the deadline passes or `is_interrupted`."""
        while self.running(names) and time.monotonic() < deadline and not is_interrupted():
            time.sleep(_POLL_SECONDS)

    def stop(self, names: Container[str], deadline: float) -> list[str]:
        """Send SIGTERM, then SIGKILL at the deadline. Returns the names of the children that had to be killed."""
        self._send(signal.SIGTERM, names)
        self.wait(names, deadline)
        killed = list(self.running(names))
        self._send(signal.SIGKILL, names)
        self.wait(names, time.monotonic() + 5)
        return killed

    def kill(self) -> None:
        """Kill all children and wait until they have exited."""
        self.stop(self.children, deadline=0)

    def kill_now(self) -> None:
        """Kill all children without waiting; may be called from a signal handler."""
        self._send(signal.SIGKILL, self.children)

    def _send(self, number: int, names: Container[str]) -> None:
        """Send a signal to the running children among `names` and to their descendants."""
        for pid in self.running(names).values():
            with suppress(ProcessLookupError):  # already exited
                os.killpg(pid, number)


def spawn(
    command: list[str], stderr: Path, threads: int, more: Mapping[str, str] | None = None, cwd: Path | None = None
) -> subprocess.Popen[bytes]:
    """Start a child in its own session.

    Args:
        command: The program and its arguments.
        stderr: File that the child's stdout and stderr are appended to.
        threads: Thread limit for numerical libraries.
        more: Extra environment variables. `diloco` options are not inherited from the environment.
        cwd: Working directory.

    Raises:
        LimitReached: The system limit on processes or open files is reached.
    """
    limits = dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"), str(threads))
    environment = without_options(os.environ) | {"PYTHONFAULTHANDLER": "1", **limits, **(more or {})}
    try:
        with stderr.open("ab") as file:
            return subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                env=environment,
                cwd=cwd,
                start_new_session=True,
            )
    except OSError as error:
        if not (reason := limit_of(error)):
            raise
        raise LimitReached(f"cannot start a process of the run ({error.strerror}): {reason}") from error


def last_line(output: Path) -> str:
    """Return the last non-blank line of a child's output, or "" if there is none."""
    with suppress(OSError):
        return output.read_text("utf-8", "replace").rstrip().rpartition("\n")[2]
    return ""
