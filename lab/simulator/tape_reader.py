"""Reads the tapes that runs and simulations write. common/run/tape.py describes their format."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
from decoupled_diloco.common.data.plan import SharedJob
from decoupled_diloco.common.errors import DilocoError, SettingError
from decoupled_diloco.common.net.messages import LearnerHeartbeat, Who
from decoupled_diloco.common.run import stored
from decoupled_diloco.common.run.tape import FOLDER, VERSION
from decoupled_diloco.syncer.rounds.division import SavedDivision
from decoupled_diloco.syncer.rounds.saved import SavedRounds
from decoupled_diloco.syncer.rounds.types import Contribution

Row = dict[str, Any]
BROKEN = (LookupError, TypeError, ValueError, ArithmeticError, AttributeError, RuntimeError)
"""The exception types that a corrupt tape can cause while it is read or replayed."""


class TapeError(DilocoError):
    """An event tape is corrupt, or replaying it gives a different result."""

    exit_code = 2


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


def arguments_of(row: Row) -> dict[str, Any]:
    """Decode the arguments of a method call from its row in a tape, by reversing `to_row`."""
    arguments = {name: value for name, value in row.items() if name not in ("what", "result")}
    if "who" in row:
        arguments["who"] = tuple(row["who"])
    if "heartbeat" in row:
        arguments["heartbeat"] = msgspec.convert(row["heartbeat"] | {"run": "run"}, LearnerHeartbeat)
    if "job" in row:
        arguments["job"] = msgspec.convert(row["job"], SharedJob)
    if "delta" in row:
        arguments["delta"] = Contribution(**row["delta"] | {"who": tuple(row["delta"]["who"])})
    if "saved" in row:
        arguments["saved"] = stored.convert(row["saved"], SavedRounds)
    if "division" in row:
        arguments["division"] = stored.convert(row["division"], SavedDivision)
    return arguments
