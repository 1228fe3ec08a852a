"""How a script's session ended, reported to the `diloco up` or `diloco learner` that started the script.

The script's exit code is not enough: Python exits with 1 after any exception, torchrun reports every failure as 1, and
a loop that leaves on SIGTERM exits with 0. So each process that joins keeps its state in a file of its own.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial, wraps
from pathlib import Path
from typing import NamedTuple, ParamSpec, TypeVar

from ..errors import PERMANENT_EXIT_CODES, DilocoError, Orphaned, PeerLost, Refused, RunStopped
from ..files import WRITING, append_lines, write_text

VARIABLE = "DECOUPLED_DILOCO_OUTCOMES"
"""The environment variable that names the folder for outcome files. If it is unset, nothing is recorded."""
_OUTPUTS = "outputs"
"""The file in that folder that lists the directories to which the command's Trainer saves."""
_JOINED = "joined"
"""The file in that folder that exists once a process has joined the run, however its session ends."""
_PROGRESS = "progress"
"""The file in that folder that a syncer touches while it makes progress with long work."""
SYNCER_STOP_SECONDS = 600.0
"""A stopping syncer is killed after this long without progress."""
MIN_STOP_SECONDS = 30.0
EXIT_SECONDS = 5.0
"""A stopping learner gets its notice period and EXIT_SECONDS more, but at least MIN_STOP_SECONDS."""
_HUB_ERRORS = (PeerLost, Refused, RunStopped, Orphaned)
"""The errors that come from the hub or the network, so that a traceback would only hide their message."""
P = ParamSpec("P")
R = TypeVar("R")


class Outcome(NamedTuple):
    exit_code: int
    message: str = ""
    is_error: bool = False
    """Whether the session raised a DilocoError with this exit code and message."""


FINISHED = Outcome(0)
UNFINISHED = Outcome(
    DilocoError.exit_code,
    "the command exited before the run finished; train until session.step() returns False, or call session.finish() "
    "after the last batch",
)
STOPPED_EARLY = Outcome(DilocoError.exit_code, "a callback stopped the Trainer before the run finished")
HOW_A_LOOP_JOINS = (
    "a training loop must join the run: replace `for epoch in range(N):` by `with decoupled_diloco.join_epochs(model, "
    "optimizer, loader, scheduler, epochs=N) as loop:` and `for epoch in loop:` (see `diloco docs training-loop`)"
)
HOW_TO_JOIN = (
    f"{HOW_A_LOOP_JOINS}, and name no address. A Hugging Face or Lightning Trainer needs "
    "decoupled_diloco.attach(trainer) if the script imports join or attach, if the command replaces PYTHONPATH, or if "
    "the Trainer has its own loop"
)
NEVER_JOINED = Outcome(2, f"the command exited without joining; {HOW_TO_JOIN}")


def record(outcome: Outcome) -> None:
    """Write this process's outcome to its file for the launcher, replacing any earlier one."""
    if folder := os.environ.get(VARIABLE):
        with suppress(OSError):  # a full disk must neither stop the training nor hide its error
            write_text(Path(folder) / str(os.getpid()), json.dumps(outcome))


def record_join(notice_seconds: float = 0.0) -> None:
    """Tell the launcher that this process has joined a run, which it has yet to finish, and its notice period."""
    record(UNFINISHED)
    if folder := os.environ.get(VARIABLE):
        with suppress(OSError):
            append_lines(Path(folder) / _JOINED, [str(notice_seconds)])


def has_joined(folder: Path) -> bool:
    """Return whether any process has recorded a join in `folder`."""
    return (folder / _JOINED).exists()


def stop_seconds(folder: Path) -> float:
    """Return the time from a stop signal to SIGKILL for the command whose outcomes are in `folder`."""
    with suppress(OSError, ValueError):
        notice_seconds = max(map(float, (folder / _JOINED).read_text("utf-8").split()))
        return max(MIN_STOP_SECONDS, notice_seconds + EXIT_SECONDS)
    return MIN_STOP_SECONDS


def record_progress() -> None:
    """Tell the launcher that this process is slow, but not hung."""
    if folder := os.environ.get(VARIABLE):
        with suppress(OSError):
            Path(folder).mkdir(parents=True, exist_ok=True)
            (Path(folder) / _PROGRESS).touch()


def is_making_progress(folder: Path) -> bool:
    """Return whether `record_progress` was called for `folder` within the last SYNCER_STOP_SECONDS."""
    with suppress(OSError):
        return time.time() - (folder / _PROGRESS).stat().st_mtime < SYNCER_STOP_SECONDS
    return False


def records_errors(function: Callable[P, R]) -> Callable[P, R]:
    """Decorator that records each DilocoError that `function` raises.

    If an error that the hub has caused ends the script, Python prints it as one line, without a traceback.
    """

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        try:
            return function(*args, **kwargs)
        except DilocoError as error:
            record(Outcome(error.exit_code, str(error), is_error=True))
            is_hook_installed = getattr(sys.excepthook, "func", None) is _print_uncaught
            if isinstance(error, _HUB_ERRORS) and not is_hook_installed:
                sys.excepthook = partial(_print_uncaught, sys.excepthook)
            raise

    return call


def _print_uncaught(previous: Callable[..., object], kind: type, error: BaseException, traceback: object) -> None:
    if isinstance(error, _HUB_ERRORS):
        from .stdio import echo  # noqa: PLC0415 - every process of a command loads this module

        echo(f"{kind.__name__}: {error}", err=True)
    else:
        previous(kind, error, traceback)


def recorded(folder: Path) -> list[Outcome]:
    """Return the outcomes in `folder`, newest first."""
    with suppress(FileNotFoundError):  # a full disk may have prevented the folder's creation
        files = [path for path in folder.iterdir() if not path.name.startswith((WRITING, _OUTPUTS, _JOINED, _PROGRESS))]
        files.sort(key=lambda path: path.stat().st_mtime_ns, reverse=True)
        return [Outcome(*json.loads(path.read_bytes())) for path in files]
    return []


def recorded_pids(folder: Path) -> list[int]:
    """Return the processes that have recorded an outcome in `folder`. Some may have exited."""
    return [int(path.name) for path in folder.glob("*") if path.name.isdecimal()]


def record_output(directory: str) -> None:
    """Tell the launcher that this command's Trainer saves to `directory`."""
    if folder := os.environ.get(VARIABLE):
        with suppress(OSError):  # only the summary needs it
            append_lines(Path(folder) / _OUTPUTS, [str(Path(directory).absolute())])


def recorded_outputs(folder: Path) -> list[Path]:
    """Return the output directories that are recorded in `folder`, except those to which nothing was saved."""
    with suppress(OSError):
        directories = set(map(Path, (folder / _OUTPUTS).read_text("utf-8").splitlines()))
        return sorted(each for each in directories if any(each.glob("*")))
    return []


def has_finished(outcomes: Sequence[Outcome]) -> bool:
    """Return whether any session has received the final model."""
    return any(each.exit_code == FINISHED.exit_code for each in outcomes)


def command_has_trained() -> bool:
    """Return whether a process of this launched command has finished or stopped early, so it must not join again."""
    folder = os.environ.get(VARIABLE)
    outcomes = recorded(Path(folder)) if folder else []
    return has_finished(outcomes) or STOPPED_EARLY in outcomes


def ends_with_error(outcomes: Sequence[Outcome]) -> bool:
    """Return whether the newest session failed. A shell script without `set -e` still exits with 0 after that."""
    return bool(outcomes) and outcomes[0].is_error


def session_error(outcomes: Sequence[Outcome]) -> Outcome | None:
    """Return the error that best explains a command's failure, if any of its sessions raised one."""
    errors = [each for each in outcomes if each.is_error]
    # When one rank fails, the others only report that they lost it.
    causes = [each for each in errors if each.exit_code in PERMANENT_EXIT_CODES]
    return next(iter(causes or errors), None)


def overall_outcome(exit_code: int, outcomes: Sequence[Outcome], stop_code: int | None) -> Outcome:
    """Return the outcome of a command as a whole.

    Args:
        exit_code: The command's own exit code.
        outcomes: What its processes recorded, newest first.
        stop_code: The exit code for the stop signal that it was sent, if any.
    """
    if exit_code == 0 and has_finished(outcomes) and not ends_with_error(outcomes):
        return FINISHED
    if stop_code is not None:
        return Outcome(stop_code)
    if error := session_error(outcomes):
        return error
    if exit_code:
        return Outcome(exit_code, f"the command failed with exit code {exit_code}; see its output")
    return UNFINISHED if outcomes else NEVER_JOINED
