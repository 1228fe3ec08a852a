"""Makes a process kill or freeze itself at a chosen file operation, without any hook in the code under test."""

from __future__ import annotations

import itertools
import signal
import sys
import traceback
from dataclasses import dataclass
from pathlib import Path
from types import FrameType

OPERATIONS = frozenset({"open", "os.link", "os.rename", "os.remove", "os.mkdir", "os.rmdir", "os.scandir"})


def method_name(frame: FrameType) -> str:
    """Return `Class.method`, or a plain function's name. `co_qualname` needs Python 3.11."""
    owner = f"{type(frame.f_locals['self']).__name__}." if "self" in frame.f_locals else ""
    return owner + frame.f_code.co_name


@dataclass(frozen=True)
class Tripwire:
    """Once armed, lets `skip` file operations inside `function` pass, and raises the signal before the next one."""

    path: Path
    function: str
    skip: int
    number: signal.Signals

    def arm(self) -> None:
        self.path.touch()

    @property
    def tripped_at(self) -> str:
        """The operation and the call stack within `function`; empty if it has not tripped."""
        return self.path.read_text()

    def install(self) -> None:
        """Call this in the victim."""
        count = itertools.count()

        def audit(operation: str, _arguments: object) -> None:
            if operation in OPERATIONS and self.path.exists():
                stack = [(method_name(frame), line) for frame, line in traceback.walk_stack(sys._getframe(1))]
                names = [name for name, _ in stack]
                if self.function in names and next(count) == self.skip:
                    self.path.write_text(f"{operation} {stack[: names.index(self.function) + 1]}")
                    signal.raise_signal(self.number)

        sys.addaudithook(audit)
