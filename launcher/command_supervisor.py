"""Supervisor of a run whose learners are copies of the user's command."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from ..common.config import COPY_VARIABLE, variable
from ..common.errors import PERMANENT_EXIT_CODES, DilocoError, SettingError
from ..common.log import Silence
from ..common.process.limits import usable_cores
from ..common.process.signals import STOP_EXIT_CODES
from . import reaper
from .child_processes import Child, spawn
from .command import Command, split_gpus, visible_gpus
from .ports import free_port
from .preflight import Prepared
from .supervisor import Supervisor

MAX_FAILURES = 3
"""Consecutive failures after which a copy is not restarted: a bug in the script would repeat forever."""
HEALTHY_SECONDS = 600.0
"""A copy's failure count is reset once it has run this long."""
JOIN_NOTICE_SECONDS = 60.0
_HOW_TO_JOIN = "the script must call decoupled_diloco.join(model, optimizer) or use DilocoCallback(), with no address"
_ESCAPE_SEQUENCE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_MAX_LINE_BYTES = 2**16


class Tail:
    """Reads lines as they are appended to a file, without terminal escape sequences."""

    def __init__(self, path: Path) -> None:
        self._path, self._partial = path, b""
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


class CommandSupervisor(Supervisor):
    """Starts the copies and forwards their output to `show`. Joins are read from the syncer's log.

    Output during shutdown only goes to the log files: torchrun responds to SIGTERM with a traceback, which would bury
    the real cause.
    """

    def __init__(self, prepared: Prepared, command: Command, show: Callable[[str], None]) -> None:
        super().__init__(prepared)
        self._command, self._show = command, show
        self._outputs = {name: Tail(self.folder.stderr(name)) for name in self.learners}
        self._events = Tail(self.folder.log("syncer"))
        self._joining: dict[str, tuple[float, Silence]] = {}
        """Copies that have not joined since their last start, with the time of that start."""
        self._others: set[str] = set()
        """Live learners that are not copies of the command."""
        self._has_final_model = False
        self._failures: Counter[str] = Counter()
        self._retired: set[str] = set()
        """Copies that have exited and are not restarted."""

    @property
    def is_done(self) -> bool:
        """Whether the run has finished and all copies have exited.

        There is no time limit, because a script may go on to evaluate, save or upload its model.
        """
        return self.finished and len(self._retired) == len(self.learners)

    def _start_learners(self) -> None:
        self._command.save(self.folder)
        gpus = visible_gpus(self.prepared.config.device)
        shares = dict(zip(self.learners, split_gpus(gpus, len(self.learners)), strict=True))
        if gpus:
            self.notes.append("GPUs: " + "; ".join(f"{name} has {','.join(own)}" for name, own in shares.items()))
        for name, own in shares.items():
            self.processes.add(name, partial(self._launch, name, own))

    def _launch(self, name: str, gpus: list[str]) -> subprocess.Popen[bytes]:
        config = self.prepared.config
        environment = {
            variable("broker"): self.broker,
            variable("run"): self.prepared.setup.settings.run,
            variable("name"): name,
            COPY_VARIABLE: str(self.learners.index(name) + 1),
            "PYTHONUNBUFFERED": "1",
            "OMP_WAIT_POLICY": os.environ.get("OMP_WAIT_POLICY", "PASSIVE"),
            **self._access_variables(name),
        }
        if gpus or config.device == "cpu":
            environment["CUDA_VISIBLE_DEVICES"] = ",".join(gpus)
        if config.learners > 1:
            # torchrun reads its options from PET_*. In standalone mode it picks free ports, regardless of its
            # arguments.
            environment |= {"MASTER_PORT": str(free_port()), "PET_STANDALONE": "1", "PET_LOCAL_ADDR": "127.0.0.1"}
        inherited = os.environ.get("OMP_NUM_THREADS", "")
        share = int(inherited) if inherited.isdecimal() else usable_cores() // (config.learners * max(1, len(gpus)))
        words = [sys.executable, "-P", "-m", reaper.__name__, str(os.getpid()), *self._command.for_learner(name)]
        self._joining[name] = time.monotonic(), Silence(JOIN_NOTICE_SECONDS)
        threads = config.threads or max(1, share)
        return spawn(words, self.folder.stderr(name), threads, environment, self._command.directory)

    # --- running -----------------------------------------------------------------------------------------------------
    def check_processes(self, *, merged: bool) -> list[str]:
        was_finished = self.finished
        self._read_events()
        for name in self.learners:
            self._relay(name)
        messages = super().check_processes(merged=merged)
        self._raise_without_learners()
        now = time.monotonic()
        for name, (since, silence) in self._joining.items():
            if silence.report_due(now - since):
                messages.append(
                    f"{name} has not joined after {now - since:.0f} s; unless it is loading, {_HOW_TO_JOIN}"
                )
        if self.finished and not self.is_done:
            syncer = self.processes.children["syncer"]
            if self._joining and syncer.process is None and syncer.restart_at is None:
                syncer.restart_at = now  # to serve the final model to late copies
            if not was_finished:
                running = ", ".join(name for name in self.learners if name not in self._retired)
                messages.append(f"the run has finished; waiting for {running} to exit")
        return messages

    def _relay(self, name: str, *, flush: bool = False) -> None:
        if lines := self._outputs[name].lines(flush=flush):
            self._show("\n".join(f"[{name}] {line}" for line in lines))

    def _read_events(self) -> None:
        for line in self._events.lines():
            try:
                event = json.loads(line)
            except ValueError:  # truncated by a full disk
                continue
            kind, name = event.get("event"), event.get("learner", "")
            if kind in ("finished", "already_finished"):
                self._has_final_model = True
            elif kind == "pace_limited":
                self._show(f"note: {event.get('message')}")
            elif kind in ("left", "lost"):
                self._others.discard(name)
            elif kind in ("joined", "joined_after_end", "returned"):
                self._joining.pop(name, None)
                if name not in self.learners:
                    self._others.add(name)
                    if self.prepared.config.host is None:  # without keys, a script may choose its own name
                        self._joining.clear()

    def _handle_exit(self, child: Child, merged: bool) -> str:
        name = child.name
        if name not in self.learners:
            return super()._handle_exit(child, merged)
        self._read_events()
        self._relay(name, flush=True)
        has_joined = self._joining.pop(name, None) is None
        if child.code == 0 and has_joined:
            self._retired.add(name)
            return "" if self._has_final_model else f"{name} exited before the end of the run"
        problem = f"{name} failed ({child.describe_exit()}){'' if has_joined else ' before it joined'}"
        problem = f"{problem}; see its output above" if child.code else f"{name} exited without joining; {_HOW_TO_JOIN}"
        if child.code not in STOP_EXIT_CODES:
            self._count_fault(child)
            if not (has_joined or self._has_final_model) and child.starts == 1:
                raise SettingError(problem)
            if child.ran_seconds >= HEALTHY_SECONDS:
                self._failures[name] = 0
            self._failures[name] += 1
        if self._has_final_model or child.code in (0, *PERMANENT_EXIT_CODES) or self._failures[name] >= MAX_FAILURES:
            child.restart_at, self.failure = None, problem
            self._retired.add(name)
            return f"{problem}; it will not be restarted"
        return f"{name} exited ({child.describe_exit()}); {child.describe_restart()}"

    def _raise_without_learners(self) -> None:
        """Raise DilocoError if so many copies have exited permanently that the run would wait forever."""
        remaining = len(self.learners) - len(self._retired) + len(self._others)
        needed = self.prepared.setup.settings.quorum if self.prepared.config.host is None else 1
        if self._retired and remaining < needed and not (self._has_final_model or self.finished):
            cause = self.failure or (
                "the script exited before the end of the run, with its local weights; train until session.step() "
                "returns False, or call session.finish() after the last batch"
            )
            raise DilocoError(f"{cause}; too few learners are left, so continue with {self.folder.how_to_continue}")
