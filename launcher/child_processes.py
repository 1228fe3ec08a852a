"""Start, monitor and stop child processes, and read their output. restarts.py decides whether to restart them.

Each child leads its own session, so that Ctrl-C in a terminal reaches only the parent, and is killed with its parent
(common/process/signals.py).
"""

from __future__ import annotations

import math
import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from pathlib import Path

from ..common.config import without_options
from ..common.errors import DilocoError, LimitReached
from ..common.process.limits import limit_of
from .restarts import Exit, ExitAction, ExitHistory, Role, RunStage, decide

_POLL_SECONDS = 0.02
_ESCAPE_SEQUENCE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_MAX_LINE_BYTES = 2**16
Launch = Callable[[], subprocess.Popen[bytes]]
"""A function that starts a process. It may raise DilocoError or OSError."""


class Child:
    """A child process that can be started repeatedly."""

    def __init__(self, name: str, launch: Launch, role: Role) -> None:
        self.name = name
        self.role = role
        self.process: subprocess.Popen[bytes] | None = None
        self.started_at = 0.0
        self.restart_at: float | None = None
        self.history = ExitHistory()
        self._launch = launch

    @property
    def is_retired(self) -> bool:
        """Whether the process has exited and will not be restarted."""
        return self.process is None and self.restart_at is None

    def start(self, now: float) -> None:
        self.restart_at = None
        self.started_at = now
        self.process = self._launch()

    def poll(self, now: float) -> Exit | None:
        """Restart the process if that is due. Return an Exit if it has just exited or failed to restart, else None."""
        if self.restart_at is not None and now >= self.restart_at:
            try:
                self.start(now)
            except (DilocoError, OSError) as error:
                return Exit(code=1, ran_seconds=0.0, error=str(error))
        code = None if self.process is None else self.process.poll()
        if code is None:
            return None
        self.process = None
        return Exit(code, ran_seconds=now - self.started_at)

    def handle(self, ended: Exit, stage: RunStage, now: float) -> ExitAction:
        """Apply the restart policy to an exit, schedule any restart, and return the chosen action."""
        action, self.history = decide(self.role, ended, self.history, stage)
        if action is ExitAction.RESTART:
            self.restart_at = now + self.history.delay_seconds
        return action


class ChildProcesses:
    """A group of child processes that are polled and stopped by name."""

    def __init__(self) -> None:
        self.children: dict[str, Child] = {}

    def add(self, name: str, launch: Launch, role: Role = Role.SERVICE) -> Child:
        """Start a child. Exceptions from `launch` propagate."""
        child = self.children[name] = Child(name, launch, role)
        child.start(time.monotonic())
        return child

    def poll(self, now: float) -> list[tuple[Child, Exit]]:
        """Perform due restarts, and return the children that have exited since the last call."""
        return [(child, ended) for child in self.children.values() if (ended := child.poll(now))]

    def running(self, names: Container[str] | None = None) -> dict[str, int]:
        """Return the pid of each running child by name, optionally restricted to `names`."""
        children = [child for name, child in self.children.items() if names is None or name in names]
        return {child.name: child.process.pid for child in children if child.process and child.process.poll() is None}

    def wait(self, names: Container[str], deadline: float, is_interrupted: Callable[[], bool] = lambda: False) -> None:
        """Wait until all of `names` have exited, the deadline passes or `is_interrupted`."""
        while self.running(names) and time.monotonic() < deadline and not is_interrupted():
            time.sleep(_POLL_SECONDS)

    def stop(
        self,
        names: Container[str],
        deadline: float,
        number: int = signal.SIGTERM,
        may_kill: Callable[[], bool] = lambda: True,
    ) -> list[str]:
        """Send a signal, then SIGKILL once the deadline has passed and `may_kill`. Returns the killed children."""
        self._send(number, names)
        self.wait(names, deadline)
        self.wait(names, math.inf, may_kill)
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


class Tail:
    """Reads lines as they are appended to a file, without terminal escape sequences."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._partial = b""
        self._offset = path.stat().st_size if path.exists() else 0

    def lines(self, *, flush: bool = False) -> list[str]:
        """Return the new complete lines, plus a partial one if `flush`. Progress bars keep only their last state."""
        new = b""
        with suppress(FileNotFoundError), self._path.open("rb") as file:
            file.seek(self._offset)
            new = file.read()
        self._offset += len(new)
        *lines, rest = (self._partial + new).split(b"\n")
        self._partial = b"" if flush else rest[-_MAX_LINE_BYTES:]
        if flush:
            lines.append(rest)
        texts = (_ESCAPE_SEQUENCE.sub("", line.decode(errors="replace")) for line in lines)
        return [shown for text in texts if (shown := text.rstrip("\r").rpartition("\r")[2].rstrip())]


def last_line(output: Path) -> str:
    """Return the last non-blank line of a child's output, or "" if there is none."""
    with suppress(OSError):
        return output.read_text("utf-8", "replace").rstrip().rpartition("\n")[2]
    return ""
