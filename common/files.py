"""Atomic file writes: a reader sees the old content or the new content, never a partial file."""

from __future__ import annotations

import json
import os
import secrets
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

WRITING = ".writing-"
"""Prefix of a file's or folder's name before it is complete."""


@contextmanager
def replacing(path: Path) -> Iterator[Path]:
    """Yield a temporary path that atomically and durably replaces `path` when the block exits.

    Raises OSError if that fails. After any error, `path` is unchanged and the temporary file is removed.
    """
    temporary = path.with_name(WRITING + path.name)
    temporary.unlink(missing_ok=True)  # a killed process left it, perhaps with other permissions
    try:
        yield temporary
        sync(temporary)
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)
    sync(path.parent)


def create_folder(path: Path, write: Callable[[Path], object]) -> Path:
    """Fill a new folder by calling `write`, and then name it `path`, or `path-2` and so on if that exists.

    The folder appears atomically and replaces nothing, even if several processes do this at once.

    Returns:
        The folder's path.

    Raises:
        OSError: The folder cannot be written. After any error, the incomplete folder is removed.
    """
    temporary = path.with_name(f"{WRITING}{path.name}-{secrets.token_hex(4)}")
    temporary.mkdir(parents=True)
    try:
        write(temporary)
        for written in (*temporary.rglob("*"), temporary):
            sync(written)
        target = path
        number = 1
        while not _rename_if_free(temporary, target):
            number += 1
            target = path.with_name(f"{path.name}-{number}")
    finally:
        shutil.rmtree(temporary, ignore_errors=True)
    sync(path.parent)
    return target


def _rename_if_free(folder: Path, target: Path) -> bool:
    if os.path.lexists(target):  # a rename would replace an empty folder
        return False
    try:
        folder.rename(target)
    except OSError:
        if os.path.lexists(target):  # another process was faster
            return False
        raise
    return True


def write_text(path: Path, text: str, mode: int = 0o666) -> None:
    """Replace a file atomically. It has the permissions `mode`, minus the umask, from the start."""
    with replacing(path) as temporary:
        temporary.touch(mode)
        temporary.write_text(text, "utf-8")


def write_json(path: Path, content: Mapping[str, Any]) -> None:
    write_text(path, json.dumps(content, indent=2) + "\n")


def append_lines(path: Path, lines: Iterable[str]) -> None:
    """Append lines to a file, on a new line if a crash or a full disk has left the last one incomplete."""
    with path.open("a+b") as file:
        size = file.tell()
        is_mid_line = size > 0 and os.pread(file.fileno(), 1, size - 1) != b"\n"
        separator = "\n" if is_mid_line else ""
        file.write((separator + "".join(f"{line}\n" for line in lines)).encode())


class LineTail:
    """Reads the complete lines of a growing file, each one once.

    Attributes:
        count: Number of lines read. It starts over if the file is deleted, replaced or truncated.
    """

    def __init__(self, path: Path) -> None:
        self.count = 0
        self._path = path
        self._inode = 0
        self._offset = 0

    def read(self) -> list[bytes]:
        """Return the new lines. A file that is missing or unreadable has none."""
        try:
            with self._path.open("rb") as file:
                stat = os.fstat(file.fileno())
                if stat.st_ino != self._inode or stat.st_size < self._offset:
                    self._inode = stat.st_ino
                    self._offset = 0
                    self.count = 0
                file.seek(self._offset)
                *lines, _incomplete = file.read().split(b"\n")
        except FileNotFoundError:
            self._offset = self.count = 0
            return []
        except OSError:
            return []
        self._offset += sum(map(len, lines)) + len(lines)
        self.count += len(lines)
        return lines


def sync(path: Path) -> None:
    """Flush a file or a folder to the disk (fsync)."""
    handle = os.open(path, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


def nearest_existing(path: Path) -> Path:
    """Return `path` if it exists, and otherwise its closest ancestor that does."""
    return next(each for each in (path, *path.absolute().parents) if each.exists())
