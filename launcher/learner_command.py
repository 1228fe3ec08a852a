"""`diloco learner -- COMMAND`: runs a user's script as one learner, with the exit codes of the built-in learner."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from ..common.errors import DilocoError, SettingError
from ..common.process import outcome
from ..common.process.signals import handle_stop_signals, stop_exit_code
from . import reaper
from .command import expand
from .wrappers import send_signal, suspend_wrappers


def run_learner_command(
    command: Sequence[str], environment: Mapping[str, str], name: str | None, check: Callable[[], object] | None = None
) -> int:
    """Run `command` with additional environment variables, and forward stop signals to it.

    `{learner}` in the command expands to `name`. The default is the host name, which differs between containers and,
    unlike a learner's default name, survives a restart.

    `check` runs in a thread while the command loads. If it raises a DilocoError, the command is killed.

    Returns:
        0 if the run has finished, or the exit code of a stop signal.

    Raises:
        DilocoError: `check` or the command failed. The error has the message and exit code of the command's session
            error, if any.
    """
    command = expand(command, name or socket.gethostname())
    if not shutil.which(command[0]):
        raise SettingError(f"{command[0]!r} is not an executable; pass the full command, such as `python train.py`")
    children: list[subprocess.Popen[bytes]] = []
    signals: list[int] = []
    refusals: list[DilocoError] = []

    def forward(number: int, _frame: object) -> None:
        signals.append(number)
        for child in children:
            if number == signal.SIGTERM:
                send_signal(suspend_wrappers(child.pid, outcome.recorded_pids(Path(folder))), number)
            child.send_signal(number)

    def kill_if_refused(child: subprocess.Popen[bytes], check: Callable[[], object]) -> None:
        try:
            check()
        except DilocoError as error:
            refusals.append(error)
            child.kill()

    handle_stop_signals(forward)
    with TemporaryDirectory(prefix="diloco-outcomes-") as own_folder:
        folder = os.environ.get(outcome.VARIABLE, own_folder)  # a container's supervisor reads the outcomes too
        variables = {**os.environ, **environment, outcome.VARIABLE: folder}
        # Use a new session, so that a signal to the whole process group does not reach the child twice.
        child = subprocess.Popen(reaper.wrap(command), env=variables, start_new_session=True)
        children.append(child)
        if signals:
            child.send_signal(signals[0])
        if check is not None:
            threading.Thread(target=kill_if_refused, args=(child, check), daemon=True).start()
        code = child.wait()
        if refusals:
            raise refusals[0]
        result = outcome.overall_outcome(
            128 - code if code < 0 else code, outcome.recorded(Path(folder)), stop_exit_code() if signals else None
        )
    if result.message:
        failure = DilocoError(result.message)
        failure.exit_code = result.exit_code
        raise failure
    return result.exit_code
