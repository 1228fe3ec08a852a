"""Lets a learner upload its work after SIGTERM, although the program that started it does not handle that signal.

`trl sft`, `accelerate launch` and shell scripts train in a child process, and die of SIGTERM at once. The command would
then count as finished, and reaper.py would kill the child. So such wrappers are suspended until the child has exited.
Not signalling them is no option, because a shell script would go on to its next line. This needs Linux's /proc.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

_POLL_SECONDS = 0.02
_SUSPEND_SECONDS = 1.0


def suspend_wrappers(command: int, learners: Iterable[int]) -> set[int]:
    """Suspend the processes above each learner that SIGTERM would kill, and terminate them once it has exited.

    Args:
        command: The pid of the user's command.
        learners: The pids of its processes that have joined a run.

    Returns:
        The outermost processes below the wrappers, to which the caller must send SIGTERM. Empty without wrappers.
    """
    wrappers: set[int] = set()
    handlers: set[int] = set()
    for learner in learners:
        chain = _chain(command, learner)
        depth = next((index for index, pid in enumerate(chain) if _handles_sigterm(pid)), 0)
        if depth:
            wrappers.update(chain[:depth])
            handlers.add(chain[depth])
    if wrappers:
        send_signal(wrappers, signal.SIGSTOP)
        # A SIGTERM stays pending only once the process has actually stopped.
        deadline = time.monotonic() + _SUSPEND_SECONDS
        while not all(_status(pid, "State").startswith("T") for pid in wrappers) and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
        threading.Thread(target=_terminate_after, args=(wrappers, handlers), name="wrappers", daemon=True).start()
    return handlers


def send_signal(pids: Iterable[int], number: int) -> None:
    """Send a signal to those of the processes that still exist."""
    for pid in pids:
        with suppress(OSError):
            os.kill(pid, number)


def _terminate_after(wrappers: Collection[int], handlers: Collection[int]) -> None:
    while not all(map(_has_exited, handlers)):
        time.sleep(_POLL_SECONDS)
    send_signal(wrappers, signal.SIGTERM)
    send_signal(wrappers, signal.SIGCONT)


def _chain(ancestor: int, pid: int) -> list[int]:
    """Return the processes from `ancestor` down to `pid`, or [] if `pid` is not its descendant."""
    chain = [pid]
    while chain[0] != ancestor:
        parent = int(_status(chain[0], "PPid") or 0)
        if not parent:
            return []
        chain.insert(0, parent)
    return chain


def _handles_sigterm(pid: int) -> bool:
    caught = int(_status(pid, "SigCgt") or "0", 16)
    return bool(caught & 1 << (signal.SIGTERM - 1))


def _has_exited(pid: int) -> bool:
    state = _status(pid, "State")
    return not state or state.startswith("Z")  # its suspended parent cannot reap it


def _status(pid: int, field: str) -> str:
    """Return a field of /proc/PID/status, or '' if the process is gone."""
    with suppress(OSError):
        for line in Path(f"/proc/{pid}/status").read_text("utf-8", "replace").splitlines():
            name, _, value = line.partition(":")
            if name == field:
                return value.strip()
    return ""
