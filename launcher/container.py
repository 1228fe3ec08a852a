"""The first process of a Compose container: runs one `diloco` command under the restart policy of `diloco up`.

Docker's `on-failure` policy cannot do that: it retries permanent errors, and its count of failures never resets. It is
still needed, because it also starts a container after a reboot, if and only if the last exit code was not 0. Hence:

    The command...                          Exit code    After a reboot
    has finished                            0            stays down
    was stopped by `docker compose stop`    0            stays down
    was stopped by the engine's shutdown    143          starts again
    was given up on                         its own      stays down, because Docker has used up its retries

Docker sends the same signal for both kinds of stop, so a pre_stop hook creates PAUSED_FILE for the first. Its retries
of a command that was given up on only repeat the reason, which is kept in FAILURES_FOLDER.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from ..common.config import variable
from ..common.errors import PERMANENT_EXIT_CODES, DilocoError, SaveFailed, SettingError
from ..common.files import write_text
from ..common.process import outcome
from ..common.process.run_module import module_command
from ..common.process.signals import handle_stop_signals, stop_exit_code
from ..common.process.stdio import echo
from ..common.run.folder import RunFolder
from .restarts import Exit, ExitAction, ExitHistory, Role, RunStage, decide

PAUSED_FILE = Path("/tmp/paused")  # noqa: S108 private to the container, and empty at each of its starts
FAILURES_FOLDER = Path("/failures")
"""A volume with one file for each container that has given up."""
RETRY_SECONDS = 10.0
"""A container that starts this soon after it gave up was started by Docker, whose fifth retry waits for 1.6 s."""
_POLL_SECONDS = 0.1
_ROLES = {
    "broker": Role.SERVICE,
    "syncer": Role.SYNCER,
    "learner": Role.LEARNER,
    "evaluator": Role.LEARNER,  # nothing else would stop its restarts once the hub is gone
    "dashboard": Role.OPTIONAL,
}


def supervise(arguments: Sequence[str], failures: Path = FAILURES_FOLDER, paused: Path = PAUSED_FILE) -> int:
    """Run `diloco ARGUMENTS` until it has finished, is stopped or is given up on.

    Args:
        arguments: The command line of a service, such as `["learner", "--", "python", "train.py"]`.
        failures: A folder that survives the container's restarts.
        paused: A file that exists if the user has asked for the stop.

    Returns:
        The container's exit code.
    """
    record = failures / socket.gethostname()
    ended = _recent_failure(record) or _Service(arguments, paused).run()
    if ended.error:
        with suppress(OSError):  # Docker's retries then run the command again
            write_text(record, f"{ended.code} {ended.error}")
        echo(f"diloco: {ended.error}", err=True)
    return 128 - ended.code if ended.code < 0 else ended.code


def forget_failures(failures: Path) -> None:
    """Let the containers that have just given up try again. Each `docker compose up` causes this call."""
    for record in failures.glob("*"):
        record.unlink(missing_ok=True)


def _recent_failure(record: Path) -> Exit | None:
    with suppress(OSError, ValueError):
        if abs(time.time() - record.stat().st_mtime) < RETRY_SECONDS:
            code, _, error = record.read_text("utf-8").partition(" ")
            return Exit(int(code), ran_seconds=0.0, error=error)
    return None


class _Service:
    """One command and its restarts."""

    def __init__(self, arguments: Sequence[str], paused: Path) -> None:
        self._arguments = arguments
        self._paused = paused
        self._name = next((word for word in arguments if word in _ROLES), "")
        if not self._name:
            raise SettingError(f"only these commands can be supervised: {', '.join(_ROLES)}")
        self._role = Role.SCRIPT if "--" in arguments else _ROLES[self._name]
        self._environment = dict(os.environ)
        self._is_stopping = False
        self._folder = RunFolder(Path(os.environ.get(variable("directory"), "")))
        self._joined_file = self._folder.path / f".joined-{socket.gethostname()}"
        """On a machine without the run's folder, this file tells a container after a reboot that it has trained."""
        self._has_joined = os.access(self._joined_file, os.F_OK)

    def run(self) -> Exit:
        """Return the container's exit, which has an error if the command was given up on."""
        handle_stop_signals(self._request_stop)
        first_stage = self._stage()
        # A first start gets no second try. After a reboot, however, the hub or a GPU may just not be ready yet.
        history = ExitHistory(exits=0 if first_stage is RunStage.STARTING else 1)
        while not self._is_stopping:
            ended = self._run_once()
            if ended.code == 0:
                return ended
            if self._is_stopping:
                if ended.code == SaveFailed.exit_code:
                    return ended
                break
            # `diloco learner` reports a script's early exit with 0 as an error. The policy expects the script's code.
            has_exited_early = ended.error.startswith(outcome.UNFINISHED.message)
            stage = self._stage()
            action, history = decide(self._role, replace(ended, code=0) if has_exited_early else ended, history, stage)
            if action is not ExitAction.RESTART:
                return self._give_up(ended, history, stage)
            what = f"died ({ended})" if ended.is_failure else "was stopped"
            echo(f"diloco: the {self._name} {what}; restarting in {history.delay_seconds:.1f} s", err=True)
            if first_stage is not RunStage.FINISHED:
                # If the syncer has crashed at the run's end, this hub still owes its learners the final model.
                self._environment[variable("serve_finished")] = "true"
            self._sleep(history.delay_seconds)
        return Exit(0 if self._paused.exists() else stop_exit_code(), ran_seconds=0.0)

    def _request_stop(self, _number: int, _frame: object) -> None:
        self._is_stopping = True

    def _run_once(self) -> Exit:
        with TemporaryDirectory(prefix="diloco-", ignore_cleanup_errors=True) as scratch:
            error_file = Path(scratch) / "error"
            outcomes = Path(scratch) / "outcomes"
            outcomes.mkdir()
            command = [*module_command("decoupled_diloco.cli"), "--error-file", str(error_file), *self._arguments]
            started_at = time.monotonic()
            pid = os.posix_spawn(sys.executable, command, self._environment | {outcome.VARIABLE: str(outcomes)})
            code = self._wait(pid, outcomes)
            error = error_file.read_text("utf-8").strip() if error_file.exists() else ""
            has_joined = outcome.has_joined(outcomes)
        return Exit(code, time.monotonic() - started_at, has_joined, error)

    def _wait(self, child: int, outcomes: Path) -> int:
        """Return the child's exit code. Meanwhile, pass on a stop request, and reap the container's orphans."""
        is_syncer = self._role is Role.SYNCER
        stopped_at = None
        stop_seconds = 0.0
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not self._has_joined and outcome.has_joined(outcomes):
                self._note_join()
            if pid == child:
                return os.waitstatus_to_exitcode(status)
            if self._is_stopping and stopped_at is None:
                stopped_at = time.monotonic()
                stop_seconds = outcome.SYNCER_STOP_SECONDS if is_syncer else outcome.stop_seconds(outcomes)
                os.kill(child, signal.SIGTERM)
            is_overdue = stopped_at is not None and time.monotonic() - stopped_at > stop_seconds
            if is_overdue and not outcome.is_making_progress(outcomes):
                echo(f"diloco: killing the {self._name}, which did not stop within {stop_seconds:.0f} s", err=True)
                os.kill(child, signal.SIGKILL)
                return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
            if pid == 0:
                time.sleep(_POLL_SECONDS)

    def _note_join(self) -> None:
        self._has_joined = True
        with suppress(OSError):  # without a writable volume, a start after a reboot counts as the first
            if os.environ.get(variable("directory")) and not self._folder.holds_run:
                self._joined_file.touch()

    def _sleep(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while not self._is_stopping and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)

    def _stage(self) -> RunStage:
        """Return the run's stage according to its folder, or on a machine without it, to the learner's own joins."""
        folder = self._folder
        with suppress(DilocoError, OSError):  # the syncer reports a damaged folder
            if folder.is_finished():
                return RunStage.FINISHED
        return RunStage.TRAINING if self._has_joined or folder.has_merged() else RunStage.STARTING

    def _give_up(self, ended: Exit, history: ExitHistory, stage: RunStage) -> Exit:
        is_built_in_learner = self._name == "learner" and self._role is Role.LEARNER
        if is_built_in_learner and stage is RunStage.FINISHED and ended.code not in PERMANENT_EXIT_CODES:
            return Exit(0, ended.ran_seconds)  # unlike a script, it has nothing of its own to save
        count = f" after {history.failures} failures" if history.failures > 1 else ""
        return replace(ended, error=f"gave up on the {self._name}{count}: {ended.error or ended}")
