"""Tapes: the events of a run as JSON lines, in the order in which each process saw them.

A tape is a folder. Each process writes its own file, so that no process waits for another:

    syncer-TERM.jsonl          every input of the round machine with its time, and every decision
    NAME-INCARNATION.jsonl      every step boundary of one incarnation of a learner: what it adopted, what it captured

The first line of a file names its writer. Runs and simulations write the same format, and `diloco-lab replay` reads
both.
"""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path
from typing import Any, TextIO

from ..errors import SettingError
from ..log import get_logger

VERSION = 9
"""Version of the tape format; others are refused. Increase it when events, settings or the merge arithmetic change."""
FOLDER = "tape"
"""The tape's folder inside a run's folder, with `diloco up --tape`."""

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
