"""Executes a command so that none of its processes outlive it: `python -m ...reaper PARENT COMMAND...`.

Killing the process group is not enough, because torchrun starts each worker in a new session. Orphaned workers would
keep their GPUs and the learner's name. So a watcher waits for the command to exit, however that happens, and then kills
every process that inherited a marker in its environment.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from ..common.process.run_module import module_command
from ..common.process.signals import die_with, execute

_MARKER = "DECOUPLED_DILOCO_PROCESS_TREE"
_POLL_SECONDS = 0.1


def wrap(command: Sequence[str]) -> list[str]:
    """Return a command line that runs `command`, and kills its leftover descendants when it exits.

    It must be started as a child of this process.
    """
    return [*module_command(__name__), str(os.getpid()), *command]


def main(parent: int, command: list[str]) -> None:
    die_with(parent)
    leader = os.getpid()
    token = os.urandom(16).hex()
    if os.fork():
        os.environ[_MARKER] = token
        execute(command)
    os.setsid()  # signals for the command's group must not reach the watcher
    while os.getppid() == leader:
        time.sleep(_POLL_SECONDS)
    with suppress(OSError):
        os.killpg(leader, signal.SIGKILL)
    while _kill_marked(f"{_MARKER}={token}".encode()):  # repeat, since a process may have forked during the scan
        time.sleep(_POLL_SECONDS)


def _kill_marked(marker: bytes) -> bool:
    """Kill the processes whose environment has `marker`, and return whether there were any."""
    found = False
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has exited, or belongs to a different user
            if marker in (process / "environ").read_bytes():
                os.kill(int(process.name), signal.SIGKILL)
                found = True
    return found


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
