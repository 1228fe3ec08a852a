"""Saves and restores a built-in learner's state across restarts (arXiv 2604.21428, appendix E.2)."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

from ..common.log import get_logger
from ..common.run.tape import STATE_SUFFIX
from ..learner.session import Session
from .state_file import StateFile, read_state, warn_not_saved
from .task import BatchStream, Task

log = get_logger("learner")


class SavedState:
    """A learner's optimizer state, random generators and data position. Saves nothing unless open() has succeeded."""

    def __init__(self) -> None:
        self._file: StateFile | None = None
        self._found: tuple[dict[str, Any], BatchStream] | None = None

    def open(self, directory: Path, owner: str, task: Task, seed: int) -> None:
        """Lock this learner's state file in `directory`, and read any state for `restore`. Failures are only logged.

        Call it before joining, because finding the data position can take a while.
        """
        try:
            self._file = file = StateFile(directory, owner)
        except OSError as error:
            warn_not_saved(directory, error)
            return
        if file.path.exists():
            log.info("loading_state", file=str(file.path))
            try:
                state = read_state(file.path)
                self._found = state["session"], BatchStream.resume(task, seed, state["batches"])
            except (ValueError, LookupError) as error:
                log.warning("state_ignored", message=f"starting without the saved state: {error}")

    def restore(self, session: Session, task: Task, tape: Path | None = None) -> BatchStream:
        """Load the state into `session` if it fits the run, and return the batches to train on."""
        found, self._found = self._found, None
        if self._file is None or found is None or not session.load_state_dict(found[0]):
            return BatchStream(task, session.adapter.settings.seed, session.name, session.adapter.incarnation)
        if tape is not None:
            try:
                shutil.copyfile(self._file.path, tape / f"{session.name}-{session.adapter.incarnation}{STATE_SUFFIX}")
            except OSError as error:
                log.warning("tape_ends", file=str(tape), error=str(error))
        return found[1]

    def save_if_due(self, session: Session, batches: BatchStream) -> None:
        """Start a save if a checkpoint is due and the previous save is complete, so a slow disk never blocks."""
        if self._file is not None and not self._file.is_saving and session.should_checkpoint():
            self.save(session, batches)

    def save(self, session: Session, batches: BatchStream) -> None:
        """Start saving in the background, or delete the state if the run has finished."""
        if self._file is None:
            return
        if session.finished:
            self._file.discard()
        else:
            self._file.save(
                lambda: {"session": session.state_dict(), "batches": batches.state_dict()}, session.progress.step
            )

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
