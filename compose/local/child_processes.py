"""Child processes: started, monitored, restarted with exponential back-off, and stopped.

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

from ...common.config import without_options
from ...common.errors import DilocoError, LimitReached
from ...common.process.limits import limit_of
from ...common.process.signals import STOP_EXIT_CODES

FIRST_DELAY_SECONDS = 0.5
LONGEST_DELAY_SECONDS = 30.0
_SETTLED_SECONDS = 60.0
"""A child that ran this long is restarted after the first delay."""
_START_SECONDS = 15.0
"""A child that exits by itself sooner counts as a false start."""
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
"""Signals caused by the program itself; others are sent by other processes."""
Launch = Callable[[], subprocess.Popen[bytes]]


class Child:
    """A process and its restart back-off. `launch` starts it without waiting, or raises DilocoError or OSError.

    is_working: whether it has begun its work since its last start, if that can be known. Until then even a kill by
    another process counts as a false start, since the system kills a process for which memory does not suffice.
    """

    def __init__(self, name: str, launch: Launch, is_working: Callable[[], bool] | None = None) -> None:
        self.name = name
        self.process: subprocess.Popen[bytes] | None = None
        self.code = 0
        """Exit code of the last exit, or -N if killed by signal N, or 1 if it could not be started."""
        self.reason = ""
        """Why it could not be started."""
        self.ran_seconds = 0.0
        self.starts = 0
        self.false_starts = 0
        """Consecutive exits by itself within `_START_SECONDS`, or before it began its work."""
        self.restart_at: float | None = None
        self._launch, self._is_working = launch, is_working
        self._launched_at = 0.0
        self._delay = FIRST_DELAY_SECONDS

    def start(self, now: float) -> None:
        self.restart_at, self._launched_at = None, now
        self.starts += 1
        self.process = self._launch()

    def poll(self, now: float) -> bool:
        """Restart it if that is due. Returns whether it has exited since the last call, or could not be restarted; then
        the next restart is scheduled (after exit code 0 only by `schedule_restart`).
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
        return f"it is restarted in {max(0.0, (self.restart_at or 0.0) - time.monotonic()):.1f} s"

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
        """Start a child, which `poll` restarts from now on. Raises what `launch` raises."""
        child = self.children[name] = Child(name, launch, is_working)
        child.start(time.monotonic())
        return child

    def poll(self, now: float) -> list[Child]:
        """The children that have exited since the last call; also restarts those whose restart is due."""
        return [child for child in self.children.values() if child.poll(now)]

    def running(self, names: Container[str] | None = None) -> dict[str, int]:
        """Name -> process id of each running child, or of those among `names`."""
        children = [child for name, child in self.children.items() if names is None or name in names]
        return {child.name: child.process.pid for child in children if child.process and child.process.poll() is None}

    def wait(self, names: Container[str], deadline: float, is_interrupted: Callable[[], bool] = lambda: False) -> None:
        """Wait until all of `names` have exited, the deadline passes or `is_interrupted`."""
        while self.running(names) and time.monotonic() < deadline and not is_interrupted():
            time.sleep(_POLL_SECONDS)

    def stop(self, names: Container[str], deadline: float) -> list[str]:
        """Terminate children, and kill those left at the deadline; returns the names of the killed."""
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
            with suppress(ProcessLookupError):  # it has exited meanwhile
                os.killpg(pid, number)


def spawn(
    command: list[str], stderr: Path, threads: int, more: Mapping[str, str] | None = None, cwd: Path | None = None
) -> subprocess.Popen[bytes]:
    """Start a child in its own session; its output is appended to the file `stderr`.

    `threads` limits the threads of numeric libraries. `more` is added to its environment, which holds no other option
    of `diloco`: all of them are in `command`. LimitReached if the system allows no more processes or files.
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
        raise LimitReached(f"a process of the run cannot be started ({error.strerror}): {reason}") from error


def last_line(output: Path) -> str:
    """The last line of a child's output that is not blank; "" if there is none."""
    with suppress(OSError):
        return output.read_text("utf-8", "replace").rstrip().rpartition("\n")[2]
    return ""
