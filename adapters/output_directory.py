"""Gives each of the learners that share an output directory its own, or they would delete each other's checkpoints.

Users publish and copy that directory, so the other learners' files and the locks are kept beside it:

    out/                        the first learner's files, as if it trained alone
    _diloco/learner-2/out/      the second learner's; the name is the same, because it also names the Hub repository
    _diloco/learner-1-*.lock    exists while a learner saves to out/

Locking the directory itself would need no file, but on NFS, such a lock is not visible to other machines.
"""

from __future__ import annotations

import fcntl
import os
import re
import time
import zlib
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from ..common.files import nearest_existing
from ..common.log import get_logger
from ..common.process import outcome

log = get_logger("learner")

SIDE_DIRECTORY = "_diloco"
"""Trainer.push_to_hub() skips names with a leading underscore, which matters if this has to be inside the output."""
_MOVED = re.compile(rf"(?P<side>.*/{SIDE_DIRECTORY})/learner-(?P<number>\d+)/(?P<relative>.+)")
_LOCK_POLL_SECONDS = 0.2


class Claim(NamedTuple):
    """The directory that a learner may save to, and a warning for the user if it could not be locked."""

    path: str
    warning: str = ""


class OutputDirectory:
    """The directory that a script wants to save to, and its substitutes for other learners.

    Args:
        wanted: The script's path.
        copy: Which learner of `diloco up` this is, or 0. Copies have fixed directories; others take the first free one.
        root: If `wanted` is inside this directory, all of it counts as the user's result.
    """

    def __init__(self, wanted: str, copy: int, root: str | None = None) -> None:
        self._wanted = wanted
        path = Path(wanted).resolve()
        if moved := _MOVED.fullmatch(str(path)):  # as when train() is called again
            self._side = Path(moved["side"])
            self._relative = Path(moved["relative"])
            self._wanted_number = int(moved["number"])
            self._first_number = self._wanted_number
            return
        result = Path(root or wanted).resolve()
        if not (path.is_relative_to(result) and _device(path) == _device(result)):
            result = path
        self._side = (result.parent if _can_write_beside(result) else result) / SIDE_DIRECTORY
        self._relative = path.relative_to(result.parent)
        self._wanted_number = 1
        is_own = f"learner-{copy}" in wanted  # through {learner} in the command
        self._first_number = 1 if is_own else max(1, copy)

    @property
    def preferred(self) -> str:
        """The directory that this learner gets unless another one has locked it."""
        return self._path(self._first_number)

    def claim(self, cleanup: ExitStack) -> Claim:
        """Lock the first free directory until `cleanup` closes."""
        number = self._first_number
        checksum = zlib.crc32(bytes(self._relative))
        warning = ""
        try:
            while not _try_lock(self._side / f"learner-{number}-{checksum:08x}.lock", cleanup):
                number += 1
        except OSError as error:
            warning = f"cannot lock {self._path(number)} ({error}); give each learner its own directory"
        path = self._path(number)
        if path != self._wanted:
            Path(path).mkdir(parents=True, exist_ok=True)
            message = f"this learner saves to {path}, because another one may be saving to {self._wanted}"
            log.info("output_moved", message=message)
        outcome.record_output(path)
        return Claim(path, warning)

    def _path(self, number: int) -> str:
        if number == self._wanted_number:
            return self._wanted
        return str(self._side / f"learner-{number}" / self._relative)


def wait_for_lock(path: Path, cleanup: ExitStack, waiting_message: str) -> None:
    """Lock a file as soon as no other learner holds it, and delete it when `cleanup` closes. Raises OSError."""
    if _try_lock(path, cleanup):
        return
    log.info("waiting_for_lock", file=str(path), message=waiting_message)
    while not _try_lock(path, cleanup):
        time.sleep(_LOCK_POLL_SECONDS)


def _device(path: Path) -> int:
    return nearest_existing(path).stat().st_dev


def _can_write_beside(directory: Path) -> bool:
    """Whether the directory's parent is a suitable place for the other learners' files."""
    leaves_project = Path.cwd().is_relative_to(directory)
    # The parent of a container's volume is neither shared nor persistent.
    is_mount_point = _device(directory) != _device(directory.parent)
    is_writable = os.access(nearest_existing(directory.parent), os.W_OK)
    return is_writable and not leaves_project and not is_mount_point


def _try_lock(path: Path, cleanup: ExitStack) -> bool:
    """Lock a file, and delete it when `cleanup` closes. Return False if another learner holds it."""
    path = path.resolve()  # a dangling link would make this loop forever
    while True:
        with suppress(FileExistsError):
            path.parent.mkdir(parents=True)
        # Start over if the previous holder deletes the file or its directory in the meantime.
        with suppress(FileNotFoundError), ExitStack() as opened:
            file = opened.enter_context(path.open("a"))
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return False
            if os.path.samestat(os.fstat(file.fileno()), path.stat()):
                # In reverse order: the file is deleted while it is locked, but NFS keeps it until it is closed.
                cleanup.callback(_remove_if_empty, path.parent)
                cleanup.push(opened.pop_all())
                cleanup.callback(path.unlink, missing_ok=True)
                return True


def _remove_if_empty(directory: Path) -> None:
    with suppress(OSError):
        directory.rmdir()
