"""Tapes: the events of a run as JSON lines, in the order in which each process saw them.

A tape is a folder. Each process writes its own file, so that no process waits for another:

    syncer-TERM.jsonl          every input of the round machine with its time, and every decision
    NAME-INCARNATION.jsonl      every step boundary of one incarnation of a learner: what it adopted, what it captured

The first line of a file names its writer. Runs and simulations write the same format, and `diloco-lab replay` reads
both.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TextIO

from ..errors import SettingError, TapeError
from ..log import get_logger
from ..net.messages import Who

VERSION = 9
"""Version of the tape format; others are refused. Increase it when events, settings or the merge arithmetic change."""
FOLDER = "tape"
"""The tape's folder inside a run's folder, with `diloco up --tape`."""
Row = dict[str, Any]
BROKEN = (LookupError, TypeError, ValueError, ArithmeticError, AttributeError, RuntimeError)
"""The exception types that a corrupt tape can cause while it is read or replayed."""

log = get_logger("tape")


class TapeWriter:
    """Records one process's events for replay, line-buffered to survive a crash. A full disk ends only the tape."""

    def __init__(self, folder: Path, name: str, **head: Any) -> None:
        """Create the file. Raise SettingError if that fails or the file exists, because tapes are never overwritten."""
        path = folder / f"{name}.jsonl"
        if folder.exists() and not folder.is_dir():
            raise SettingError(f"--tape {folder} is not a folder; pass a folder, or a path that does not exist yet")
        try:
            folder.mkdir(parents=True, exist_ok=True)
            self._file: TextIO | None = path.open("x", buffering=1)
        except FileExistsError as error:
            raise SettingError(
                f"{path} already exists, and a tape is never overwritten; choose a different --tape"
            ) from error
        except OSError as error:
            raise SettingError(f"the tape {path} cannot be written: {error.strerror or error}") from error
        self.write("tape", version=VERSION, **head)

    def write(self, what: str, **row: Any) -> None:
        if self._file is None:
            return
        try:
            self._file.write(json.dumps({"what": what, **row}, separators=(",", ":")) + "\n")
        except OSError as error:
            log.warning("tape_ends", file=self._file.name, error=str(error))
            self.close()

    def close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            with suppress(OSError):  # the failed write was logged already
                file.close()


@dataclass(frozen=True)
class TapeFile:
    """The recorded events of one process: the file's header line (`head`), and the events that follow (`rows`)."""

    path: Path
    head: Row
    rows: tuple[Row, ...]

    def __getitem__(self, name: str) -> Any:
        """Return a field of the first line. Raise TapeError if it is missing."""
        if name not in self.head:
            raise TapeError(f"{self.path} is not a tape of this version: its first line has no {name!r}")
        return self.head[name]

    def error(self, line: int, message: str) -> TapeError:
        return TapeError(f"{self.path}, line {line}: {message}")


@dataclass(frozen=True)
class RunTape:
    """A run's recorded events, for replay: the file of one syncer, and one file for each session of a learner."""

    syncer: TapeFile
    learners: dict[Who, TapeFile]


def read_tape(place: Path) -> RunTape:
    """Read the tape in the folder `place` or its FOLDER subfolder.

    Uses the newest syncer's file, unless `place` is a particular syncer's file. Raises SettingError if there is no
    tape, or TapeError, naming the file and line, if it is corrupt.
    """
    folder = place.parent if place.is_file() else place / FOLDER if (place / FOLDER).is_dir() else place
    if not folder.is_dir():
        raise SettingError(f"{place} is not a folder with a tape; a run writes one into its folder with --tape")
    files = [file for path in sorted(folder.glob("*.jsonl")) if path.is_file() and (file := _read(path)) is not None]
    try:
        syncers = sorted((f for f in files if f["of"] == "syncer"), key=lambda f: int(f["term"]))
        chosen = [f for f in syncers if f.path == place] if place.is_file() else syncers
        if not chosen:
            raise SettingError(f"{place} holds no syncer's tape (syncer-*.jsonl)")
        syncer = chosen[-1]
        own = [f for f in files if f["of"] == "learner" and (f["term"], f["run"]) == (syncer["term"], syncer["run"])]
        return RunTape(syncer, {(str(f["learner"]), int(f["incarnation"])): f for f in own})
    except BROKEN as error:
        raise TapeError(f"{folder} holds no tape of version {VERSION}: {error}") from error


def _read(path: Path) -> TapeFile | None:
    """Parse one tape file. Return None if it is empty, because its writer was killed before the first line."""
    try:
        text = path.read_text("utf-8")
    except (OSError, UnicodeDecodeError) as error:
        raise TapeError(f"the tape {path} cannot be read: {error}") from error
    rows = list(_rows(path, text))
    if not rows and not text.strip():
        return None
    if not rows or rows[0]["what"] != "tape" or rows[0].get("version") != VERSION:
        theirs = rows[0].get("version") if rows else None
        other = f"a tape of version {theirs}, but this program reads version {VERSION}; use the one that wrote it"
        raise TapeError(f"{path} is {'not a tape' if theirs is None else other}")
    return TapeFile(path, rows[0], tuple(rows[1:]))


def _rows(path: Path, text: str) -> Iterator[Row]:
    whole = text.split("\n")[:-1]  # a killed writer may leave an incomplete last line
    for number, line in enumerate(whole, 1):
        try:
            row = json.loads(line)
        except (ValueError, RecursionError):
            row = None
        if not isinstance(row, dict) or not isinstance(row.get("what"), str):
            raise TapeError(f"{path}, line {number}: not an event of a tape; the file is damaged or not a tape")
        yield row
