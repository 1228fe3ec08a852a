"""Start, monitor and stop a benchmark's child processes, which report through files in a temporary folder."""

from __future__ import annotations

import json
import math
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from decoupled_diloco.common.errors import DilocoError
from decoupled_diloco.common.files import write_json
from decoupled_diloco.common.process.run_module import module_command
from decoupled_diloco.common.process.signals import handle_stop_signals
from decoupled_diloco.launcher.child_processes import ChildProcesses, last_line, spawn
from decoupled_diloco.launcher.ports import broker_port
from typing_extensions import Self

POLL_SECONDS = 0.005


class Processes:
    """A context manager that owns the children. They also exit if this process is killed."""

    def __init__(self) -> None:
        self._children = ChildProcesses()
        self._handlers: dict[int, Any] = {}
        self.may_finish: set[str] = set()
        """Children that are expected to exit successfully."""

    def __enter__(self) -> Self:
        self._handlers = handle_stop_signals(signal.default_int_handler)  # so that SIGTERM also unwinds the block
        self.folder = Path(tempfile.mkdtemp(prefix="diloco-bench-"))
        return self

    def __exit__(self, *_: object) -> None:
        self._children.kill()
        shutil.rmtree(self.folder, ignore_errors=True)
        for number, handler in self._handlers.items():
            signal.signal(number, handler)

    def start_broker(self, name: str = "broker", *options: str) -> tuple[int, int]:
        """Start `diloco broker` on a free port; returns its process id and port."""
        port = broker_port(0)
        return self.start_diloco(name, "broker", "--port", port, *options), port

    def start_diloco(self, name: str, *arguments: object) -> int:
        """Start `diloco ARGUMENTS`; returns its process id."""
        return self.start(name, "decoupled_diloco.cli", "--parent", os.getpid(), *arguments)

    def start(self, name: str, module: str, *arguments: object, prefix: Iterable[str] = ()) -> int:
        """Run `PREFIX python -m MODULE`; returns its process id."""
        command = [*prefix, *module_command(module), *map(str, arguments)]
        child = self._children.add(name, lambda: spawn(command, self.output(name), threads=1))
        return 0 if child.process is None else child.process.pid

    def stop(self, name: str, seconds: float) -> None:
        """Terminate a child, and kill it if it is still running after `seconds`."""
        self._children.stop([name], time.monotonic() + seconds)
        del self._children.children[name]

    def wait(self, is_done: Callable[[], object], seconds: float = math.inf) -> None:
        """Wait until `is_done` returns true. Raises DilocoError on timeout, or if a child exits unexpectedly."""
        deadline = time.monotonic() + seconds
        while not is_done():
            self.check()
            if time.monotonic() > deadline:
                raise DilocoError(f"the benchmark's processes produced no result for {seconds:g} s; try again")
            time.sleep(POLL_SECONDS)

    def has_exited(self, name: str) -> bool:
        process = self._children.children[name].process
        return process is None or process.poll() is not None

    def check(self) -> None:
        """Raise DilocoError if a child has exited unexpectedly."""
        for name, child in self._children.children.items():
            code = None if child.process is None else child.process.poll()
            if code is not None and (code or name not in self.may_finish):
                how = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
                said = last_line(self.output(name))
                raise DilocoError(f"the benchmark's process {name} {how}" + (f": {said}" if said else ""))

    def gather(self, stage: str, names: Iterable[str]) -> list[dict[str, Any]]:
        """Wait until these children have reported for `stage`, and return their results."""
        files = [self.folder / f"{stage}-{name}" for name in names]
        self.wait(lambda: all(file.exists() for file in files))
        return [json.loads(file.read_text("utf-8")) for file in files]

    def meet(self, stage: str, names: Iterable[str]) -> None:
        """Wait until these children have reported for `stage`, then release them."""
        self.gather(stage, names)
        (self.folder / stage).touch()

    def output(self, name: str) -> Path:
        """Return the file with a child's standard output and standard error."""
        return self.folder / f"{name}.log"


class Reporter:
    """The child's side of `Processes.gather` and `Processes.meet`."""

    def __init__(self, folder: Path, name: str) -> None:
        self._folder, self._name = folder, name

    def report(self, stage: str, **metrics: Any) -> None:
        """Report results for `stage`."""
        write_json(self._folder / f"{stage}-{self._name}", metrics)

    def meet(self, stage: str, wait: Callable[[float], object] = time.sleep) -> None:
        """Report for `stage`, and call `wait(seconds)` until the benchmark releases all children."""
        self.report(stage)
        while not (self._folder / stage).exists():
            wait(POLL_SECONDS)
