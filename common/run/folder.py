"""A run's folder, `runs/NAME/`: its files, and functions to read and write them.

settings.json        the run's settings, the hash of its data, and the options of `diloco up` (this file makes it a run)
run.json             ports and process ids of the current or last `diloco up`, and the run's faults
command.json         the command of `diloco up -- COMMAND`, for --resume
keys/, learner.key   secret keys of `diloco up --host`: of the local processes, and for remote learners
address              the broker's address for machines that share this folder, written by `diloco up --host`
advertised           the addresses in the run's invitations, one per line
up.lock              locked by that `diloco up` while it runs
global/              the syncer's directory; without --storage, it holds version 0, checkpoints and the log
logs/NAME.jsonl      one JSON line per event; logs/NAME.err: the process's stderr
evaluations.jsonl    written by the evaluator: one line per evaluation
logged.jsonl         written by the syncer: one line per value that a learner has passed to session.log()
logged.1.jsonl       the previous logged.jsonl, once that has been rotated
tensorboard/         event files, with --tensorboard
history.jsonl        written by the syncer: samples and events for the dashboard and the report
summary.json         the syncer's metrics when it finished or stopped
model.safetensors, report.html, metrics.csv     the results
"""

from __future__ import annotations

import fcntl
import json
import os
import socket
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Any, Literal

import msgspec

from ..config import OUT_OF_TIME, RunSettings, TaskSettings, allows_more_time
from ..errors import SettingError
from ..files import WRITING, write_json
from ..printable import printable
from ..schema import Record
from . import stored
from .evaluation import EvaluationRow
from .metrics import Status

Part = Literal["A", "B"]
TUNING_PART: Part = "A"
REPORTED_PART: Part = "B"
"""The part of the held-out data whose loss all summaries report. Settings are chosen on the other, TUNING_PART."""
_LOGGED = {"at": int | float, "learner": str, "name": str, "step": int, "value": int | float | None}
CHECKPOINT = "checkpoint-"
"""Prefix of a checkpoint folder's name, before its numbers."""
VERSION_ZERO = "version-0"
TENSORS = "tensors.safetensors"
STATE = "state.json"
MANIFEST = "manifest.json"
RUNS = Path("runs")
"""Where runs are created and searched, relative to the working directory."""


class ListedFile(Record, frozen=True, kw_only=True):
    size_bytes: int
    blake3: str


class Manifest(stored.Versioned, frozen=True, kw_only=True):
    """The manifest.json of a checkpoint, or of version 0."""

    files: dict[str, ListedFile]
    tag: str = ""
    """The prefix of the files' names in the storage."""


@dataclass(frozen=True, kw_only=True)
class Setup:
    """A run's stored configuration: the content of settings.json."""

    settings: RunSettings
    task: TaskSettings | None
    """Settings of the built-in task; None if the learners bring their own model."""
    data_hash: str = ""
    open_length: bool = False
    """Whether the run's length is still undecided: no --steps was given, and no learner has declared one yet."""
    local: Mapping[str, Any] | None = None
    """Options of `diloco up` on this machine (number of learners, device, ...); None without `up`."""
    storage: str = ""
    """The run's --storage as this machine reaches it; '' for the default."""
    max_time: float = 0.0
    """The run's --max-time in seconds; 0 for no limit."""
    applied_options: tuple[str, ...] = ()
    """Each --steps, --epochs and --max-time that the run has been given, oldest first, such as "--steps 1000"."""

    @staticmethod
    def from_map(content: Any, source: str) -> Setup:
        """Parse the content of the file `source`. Raises SettingError."""
        with suppress(ValueError):  # a damaged file is reported below
            stored.require_format(stored.convert(content, stored.Versioned).format, source)
        try:
            setup = stored.convert(content, Setup)
        except ValueError as error:
            raise SettingError(
                f"{source} is from a different version of this package, or is damaged. To continue an older run, "
                f"export its model with the version that wrote it, and pass that file to --init. Details: {error}"
            ) from error
        keeps_batches = content["settings"].get("compensation") in ("passes", "off")  # the option of version 0.8.0
        return replace(setup, settings=replace(setup.settings, divide="steps")) if keeps_batches else setup

    def to_map(self) -> dict[str, Any]:
        return {"format": stored.FORMAT, **msgspec.to_builtins(self)}

    @property
    def known_steps(self) -> int:
        """The run's length in global steps, or 0 while it is undecided."""
        return 0 if self.open_length else self.settings.steps

    def with_length(self, source: RunSettings) -> Setup:
        """Return a copy with the run length of `source`, marked as final so that no learner can override it."""
        return replace(self, settings=self.settings.with_length(source), open_length=False)


@dataclass(frozen=True)
class RunFolder:
    """One run's folder; `path` is absolute."""

    path: Path

    @property
    def name(self) -> str:
        return display_path(self.path)

    @property
    def holds_run(self) -> bool:
        return (self.path / "settings.json").is_file()

    @property
    def model(self) -> Path:
        return self.path / "model.safetensors"

    @property
    def initial_model(self) -> Path:
        """The temporary file that holds the model of --init RUN@STEP until it is stored as version 0."""
        return self.path / ".init.safetensors"

    @property
    def evaluations_file(self) -> Path:
        return self.path / "evaluations.jsonl"

    @property
    def history_file(self) -> Path:
        return self.path / "history.jsonl"

    @property
    def logged_file(self) -> Path:
        return self.path / "logged.jsonl"

    @property
    def tensorboard(self) -> Path:
        return self.path / "tensorboard"

    @property
    def keys(self) -> Path:
        return self.path / "keys"

    @property
    def address_file(self) -> Path:
        return self.path / "address"

    @property
    def advertised_file(self) -> Path:
        return self.path / "advertised"

    def advertised(self) -> list[str]:
        """Return the addresses in the run's invitations; empty if it has never accepted other machines."""
        return self.advertised_file.read_text("utf-8", "replace").split() if self.advertised_file.exists() else []

    @property
    def storage_location(self) -> str:
        return self.setup().storage or str(self.path / "global")

    def version_zero(self, name: str) -> Path:
        """Return the path of a file of the initial model. Raises FileNotFoundError if this machine has none."""
        folder = self.path / "global" / VERSION_ZERO
        return folder / f"{stored.decode((folder / MANIFEST).read_bytes(), Manifest).tag}{name}"

    @property
    def how_to_continue(self) -> str:
        """The command that continues this run, for messages."""
        setup = self.setup()
        by_hand = setup.task is None and setup.local is None
        return "the `diloco syncer` command that started it" if by_hand else f"`diloco up --resume {self.name}`"

    def log(self, process: str) -> Path:
        return self.path / "logs" / f"{process}.jsonl"

    def stderr(self, process: str) -> Path:
        return self.path / "logs" / f"{process}.err"

    # --- settings.json -----------------------------------------------------------------------------------------------
    @staticmethod
    def create(path: Path, setup: Setup) -> RunFolder:
        """Create the folder of a new run. Raise SettingError if it is not empty or cannot be written."""
        folder = RunFolder(path.absolute())
        logs = folder.path / "logs"
        try:
            folder.path.mkdir(parents=True, exist_ok=True)
            # A process that was killed in this method leaves an empty logs folder, and maybe a temporary file.
            if any(path != logs and not path.name.startswith(WRITING) for path in folder.path.rglob("*")):
                raise SettingError(f"{folder.name} is not empty; choose an empty --dir, or one that does not exist yet")
            logs.mkdir(exist_ok=True)
            folder.write_setup(setup)
        except OSError as error:
            raise SettingError(f"cannot write {folder.name}: {error.strerror}; choose a different --dir") from error
        return folder

    def setup(self) -> Setup:
        """Read settings.json. Raise SettingError if this version cannot read it."""
        return Setup.from_map(self._read("settings.json"), f"{self.name}/settings.json")

    def write_setup(self, setup: Setup) -> None:
        write_json(self.path / "settings.json", setup.to_map())

    # --- state and results --------------------------------------------------------------------------------------------
    def run_map(self) -> dict[str, Any]:
        """Read run.json, or return {} if `diloco up` never ran here. Raise SettingError if it is invalid."""
        content = self._read("run.json", missing={})
        kinds = {"faults": int, "learners_asked": list, "processes": dict, "redis": str, "pid": int, "host": str}
        invalid = [name for name, kind in kinds.items() if not isinstance(content.get(name, kind()), kind)]
        if not invalid and not all(isinstance(name, str) for name in content.get("learners_asked", ())):
            invalid = ["learners_asked"]
        self._check("run.json", invalid)
        return content

    def write_run_map(self, content: Mapping[str, Any]) -> None:
        write_json(self.path / "run.json", content)

    def summary(self) -> dict[str, Any]:
        """Return the syncer's metrics, or {} unless the run finished or stopped. Raise SettingError if invalid."""
        content = self._read("summary.json", missing={})
        try:
            Status.from_json({"run": "", "state": "", **content})
        except ValueError as error:
            self._check("summary.json", [str(error)])
        if not isinstance(content.get("t", 0), int):
            self._check("summary.json", ["t"])
        return content

    def is_finished(self) -> bool:
        """Return whether the folder holds a run that has finished, and has not been extended since."""
        return self.holds_run and self.has_finished(self.setup().settings.steps, self.setup().max_time)

    def has_finished(self, steps: int, max_time: float = 0.0) -> bool:
        """Return whether the run has finished, early or not, and these --steps and --max-time would not extend it."""
        summary = self.summary()
        if summary.get("state") == "finished" and summary.get("ended_early") == OUT_OF_TIME:
            return not allows_more_time(max_time, summary["max_time_seconds"])
        length: int = summary.get("steps_total") or summary.get("t", 0)
        return summary.get("state") == "finished" and steps <= length

    def has_merged(self) -> bool:
        """Return whether history.jsonl records a merge. This works even if the checkpoint storage has been lost."""
        with suppress(OSError), self.history_file.open("rb") as file:
            for line in file:
                with suppress(ValueError, AttributeError):  # a killed syncer can leave a partial line
                    if json.loads(line).get("merges"):
                        return True
        return False

    def saved_step(self) -> int | None:
        """Return the global step of the newest readable checkpoint, or None if there is none."""
        for path in sorted(Path(self.storage_location).glob(f"{CHECKPOINT}*/state.json"), reverse=True):
            try:
                return int(json.loads(path.read_text("utf-8"))["bookkeeping"]["rounds"]["clock"]["step"])
            except (OSError, ValueError, KeyError, TypeError, OverflowError, RecursionError):
                continue  # incomplete or damaged: the syncer would use an older one, too
        return None

    def evaluations(self) -> list[dict[str, Any]]:
        """Return all valid rows of evaluations.jsonl, oldest first. Each has the fields of an `EvaluationRow`."""
        try:
            return parse_evaluations(self.evaluations_file.read_bytes().splitlines())
        except FileNotFoundError:
            return []

    def logged(self) -> list[dict[str, Any]]:
        """Return the values in logged.jsonl, oldest first, as `parse_logged` returns them."""
        try:
            with self.logged_file.open("rb") as file:
                return [row for row in map(parse_logged, file) if row is not None]
        except FileNotFoundError:
            return []

    def _read(self, name: str, missing: dict[str, Any] | None = None) -> dict[str, Any]:
        try:
            content = json.loads((self.path / name).read_text("utf-8"))
        except FileNotFoundError:
            if missing is None:
                raise SettingError(f"{self.name} has no {name}") from None
            return missing
        except (OSError, ValueError, RecursionError) as error:
            raise SettingError(f"cannot read {self.name}/{name}: {error}") from error
        if not isinstance(content, dict):
            raise SettingError(f"{self.name}/{name} is not a JSON object")
        return content

    def _check(self, name: str, invalid: list[str]) -> None:
        if invalid:
            raise SettingError(
                f"{self.name}/{name} has invalid fields ({', '.join(sorted(set(invalid)))}); restore it from a "
                "backup, or move it elsewhere"
            )

    # --- processes ---------------------------------------------------------------------------------------------------
    def lock(self) -> IO[bytes] | None:
        """Lock this folder for `diloco up`. Return the open lock file, or None if another process holds the lock."""
        file = (self.path / "up.lock").open("ab")
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            file.close()
            return None
        return file

    def is_up(self) -> bool:
        """Return whether a `diloco up` is running in this folder."""
        return _is_locked(self.path / "up.lock")

    def remote_hub(self) -> str:
        """Return the host name of the run's `diloco up --host` if it runs on another machine, and '' otherwise."""
        if not (self.address_file.exists() and self.is_up()):
            return ""
        host: str = self.run_map().get("host", "")
        return "" if host == socket.gethostname() else host

    def is_served(self) -> bool:
        """Return whether a syncer on this machine is using this folder, with or without `diloco up`."""
        lock = self.path / "global" / "lock"
        try:
            os.kill(int(lock.read_text()), 0)  # checked first: probing the lock must not disturb a syncer that starts
        except PermissionError:
            return _is_locked(lock)  # a process of another user
        except (OSError, ValueError):
            return False
        return _is_locked(lock)


def parse_evaluations(lines: Iterable[bytes]) -> list[dict[str, Any]]:
    """Parse lines of evaluations.jsonl, skipping those that are invalid or incomplete."""
    rows = []
    for line in lines:
        with suppress(ValueError):
            rows.append(msgspec.to_builtins(stored.decode(line, EvaluationRow)))
    return rows


def parse_logged(line: str | bytes) -> dict[str, Any] | None:
    """Parse a line of logged.jsonl; return None if it is invalid or incomplete.

    The keys are `at` (Unix seconds), `learner`, `name`, `step` and `value` (None if it was NaN or infinite).
    """
    try:
        row = json.loads(line, parse_constant=lambda _: None)
    except (ValueError, RecursionError):
        return None
    is_valid = isinstance(row, dict) and all(isinstance(row.get(key, ...), kind) for key, kind in _LOGGED.items())
    return row if is_valid else None


def saved_at(directory: Path) -> float | None:
    """Return the Unix time at which the newest checkpoint in `directory` was written, or None if there is none."""
    times = []
    with suppress(OSError):
        for state in directory.glob(f"{CHECKPOINT}*/state.json"):
            with suppress(OSError):  # the oldest one may be removed meanwhile
                times.append(state.stat().st_mtime)
    return max(times, default=None)


def _is_locked(path: Path) -> bool:
    try:
        file = path.open("rb")
    except OSError:
        return False
    with file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError:
            return True
    return False


def find_run(run: str) -> RunFolder:
    """Find a run by its path or its name under `runs/`, or the newest for ''. Raise SettingError if there is none."""
    if not run:
        runs = all_runs()
        if not runs:
            raise SettingError(f"there is no run in {RUNS}/ here; start one with `diloco up`, or pass a run's folder")
        return runs[-1]
    for folder in (RunFolder(Path(run).absolute()), RunFolder((RUNS / run).absolute())):
        if folder.holds_run:
            return folder
    known = [folder.path.name for folder in all_runs()]
    known_runs = f"; there are {', '.join(known[-5:])}" if known else ""
    raise SettingError(f"there is no run {run!r} in {RUNS}/ or at that path{known_runs}")


def all_runs() -> list[RunFolder]:
    """Return all runs under `runs/`, oldest first."""
    try:
        runs = [folder for path in RUNS.iterdir() if (folder := RunFolder(path.absolute())).holds_run]
    except OSError:
        return []
    return sorted(runs, key=lambda folder: (folder.path.stat().st_mtime, folder.path.name))


def display_path(path: Path) -> str:
    """Format `path` for display: relative to the working directory if inside it, with control characters escaped."""
    path = path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path
    return printable(str(path))
