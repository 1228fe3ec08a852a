"""The dashboard process of `diloco up`. It is not one of the run's processes: its failures never affect training."""

from __future__ import annotations

import os
import subprocess
import time
from importlib.util import find_spec

from ..common.config import DASHBOARD_PORT, variable
from ..common.errors import DilocoError
from ..common.log import get_logger
from ..common.process.run_module import module_command
from ..common.run.folder import RunFolder, display_path
from .child_processes import ChildProcesses, last_line, spawn
from .ports import LOOPBACK, choose_port
from .restarts import ExitAction, Role, RunStage

log = get_logger("up")

_TOKEN = variable("dashboard_token")


class Dashboard:
    """Starts `diloco dashboard` for a run, and restarts it if it exits."""

    def __init__(self, folder: RunFolder) -> None:
        self._folder = folder
        self._processes = ChildProcesses()

    def start(self, port: int, redis: str) -> str:
        """Start the dashboard on `port` (0 = any free port). Return its URL, or the reason why it did not start."""
        if not (find_spec("starlette") and find_spec("uvicorn")):
            return "not installed; to add it, run: pip install starlette uvicorn"

        token = os.environ.get(_TOKEN, "")

        def launch() -> subprocess.Popen[bytes]:
            program = [*module_command("decoupled_diloco.cli"), "--parent", str(os.getpid())]
            command = [*program, "dashboard", str(self._folder.path), "--port", str(port)]
            return spawn(command, self._folder.stderr("dashboard"), 1, {variable("redis"): redis, _TOKEN: token})

        try:
            port = choose_port(port, DASHBOARD_PORT, "--dashboard-port")
            self._processes.add("dashboard", launch, Role.OPTIONAL)
        except (DilocoError, OSError) as error:
            return f"not started: {error}"
        return f"http://{LOOPBACK}:{port}/" + (f"?token=${_TOKEN}" if token else "")

    def check(self) -> list[str]:
        """Restart the dashboard if it has exited. Return a message for the user if it will not be restarted again."""
        now = time.monotonic()
        for child, ended in self._processes.poll(now):
            log.warning("dashboard_exited", how=str(ended))
            if child.handle(ended, RunStage.STARTING, now) in (ExitAction.GIVE_UP, ExitAction.ABORT):
                output = self._folder.stderr("dashboard")
                return [f"training continues without the dashboard: {last_line(output)} (see {display_path(output)})"]
        return []

    def close(self) -> None:
        self._processes.kill()
