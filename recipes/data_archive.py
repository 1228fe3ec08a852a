"""The archive in which `diloco up --share-data` sends a file or a folder.

It is one line of JSON that lists [path, size] for each file, followed by the files' contents. Unlike tar and zip, it
cannot express links, devices, permissions or compression, so the receiver only has to check names and sizes.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import TypeGuard

from ..common.config import CHUNK_BYTES, TaskSettings
from ..common.errors import Malformed, SettingError
from ..common.files import replacing
from ..common.net.messages import MAX_DATA_BYTES
from .data_files import decompressed_sizes
from .options import is_hub_dataset
from .pretrained import explained, require
from .rows import is_dataset_repository
from .task import unreadable
from .text_task import files_under

MAX_CONTENT_BYTES = 256 * 2**20
MAX_DECOMPRESSED_BYTES = 2**30
MAX_INDEX_BYTES = MAX_DATA_BYTES - MAX_CONTENT_BYTES
MAX_FILES = 10_000
MAX_PATH_BYTES = 255
_COPY_IT = "omit --share-data, copy the data to each machine, and pass it as --data there"


def can_share(task: TaskSettings | None) -> TypeGuard[TaskSettings]:
    """Return whether --share-data is allowed for `task`: only the built-in text and --model tasks qualify.

    They read untrusted files safely, whereas a task from another package might unpickle them.
    """
    return task is not None and (bool(task.model) or task.task == "text")


def check_shareable(data: Path | None, task: TaskSettings | None) -> None:
    """Raise SettingError unless --share-data can send `data` to the learners of `task`."""
    if not can_share(task):
        raise SettingError("--share-data works only with --model or the built-in text task; omit it")
    if data is None:
        raise SettingError("--share-data needs --data; pass the file or folder to share")
    if is_hub_dataset(data):
        raise SettingError(
            f"--data {data} is not a local path; if it is on the Hugging Face Hub, omit --share-data, since each "
            "learner downloads it from there"
        )
    try:
        next(pack(data))
        check_content(data, task)
    except Malformed as error:
        raise SettingError(f"cannot share {data}, because {error.detail}; {_COPY_IT}") from error
    except OSError as error:
        raise unreadable(str(data), error) from error


def check_content(data: Path, task: TaskSettings) -> None:
    """Check that a learner of `task` will read `data` as plain files of bounded size.

    Raises:
        Malformed: The data is a dataset repository, or too large.
        SettingError: A file cannot be read.
    """
    if is_dataset_repository(data):  # the only kind of local path that is passed to the datasets library
        raise Malformed("archive", "its README.md is a dataset card, which could name any file on a learner's machine")
    if not task.model:  # the text task decompresses nothing
        return
    require("pyarrow")
    total = 0
    for file in files_under(data) if data.is_dir() else [data]:
        with explained(f"cannot read {file}"):
            for size in decompressed_sizes(file):
                if (total := total + size) > MAX_DECOMPRESSED_BYTES:
                    raise Malformed("archive", "it has more than 1 GiB when it is decompressed")


def write_archive(data: Path, target: Path) -> None:
    """Pack `data` into the file `target`. Raises SettingError."""
    try:
        with replacing(target) as temporary:
            temporary.touch(0o600)
            with temporary.open("wb") as file:
                file.writelines(pack(data))
    except OSError as error:
        raise SettingError(f"cannot copy {data} to {target}: {error.strerror}; fix that, or {_COPY_IT}") from error


def pack(data: Path) -> Iterator[bytes]:
    """Yield the archive of a file or folder in pieces. Like training, it skips a folder's hidden files.

    Raises:
        SettingError: The data cannot be shared. Raised before the first piece, unless a file changes meanwhile.
        OSError: The data cannot be read.
    """
    root, files = (data, files_under(data)) if data.is_dir() else (data.parent, [data])
    sizes = {file.relative_to(root).as_posix(): file.stat().st_size for file in files}
    index = json.dumps(list(sizes.items()), ensure_ascii=False).encode(errors="replace") + b"\n"
    if (total := sum(sizes.values())) > MAX_CONTENT_BYTES:
        raise SettingError(f"{data} has {total / 2**20:.1f} MiB, but --share-data sends at most 256 MiB; {_COPY_IT}")
    if len(files) > MAX_FILES or len(index) > MAX_INDEX_BYTES:
        raise SettingError(f"{data} has {len(files):,} files, too many for --share-data; combine them, or {_COPY_IT}")
    own_files = {root.resolve() / name for name in sizes} if data.is_dir() else {data.resolve()}
    for name in sizes:
        if problem := _name_problem(name):
            raise SettingError(f"cannot share {data}: {problem}; rename or move that file, or {_COPY_IT}")
        if (target := (root / name).resolve()) not in own_files:
            raise SettingError(
                f"cannot share {data}: {name} links to {target}, which is hidden or outside that folder; remove the "
                "link, or replace it with a copy of the file"
            )
    yield index
    for name, size in sizes.items():
        with (root / name).open("rb") as file:
            while piece := file.read(CHUNK_BYTES):
                yield piece
            if file.tell() != size:
                raise SettingError(f"{root / name} changed while it was read; try again once it is complete")


def unpack(archive: memoryview) -> dict[str, memoryview]:
    """Return the contents of an untrusted archive by relative path. Raises Malformed if it is invalid or unsafe."""
    line = bytes(archive[:MAX_INDEX_BYTES]).partition(b"\n")[0]
    try:
        sizes = dict(json.loads(line))
    except (ValueError, TypeError, RecursionError) as error:
        raise Malformed("archive", "its list of files is invalid") from error
    is_valid = all(type(name) is str and type(size) is int and size >= 0 for name, size in sizes.items())
    offset = len(line) + 1
    files = {}
    if not is_valid or not 0 < len(sizes) <= MAX_FILES or offset + sum(sizes.values()) != len(archive):
        raise Malformed("archive", "its list of files does not match its contents")
    for name, size in sizes.items():
        files[name] = archive[offset : offset + size]
        offset = offset + size
        if problem := _name_problem(name):
            raise Malformed("archive", problem)
        if any(str(parent) in sizes for parent in PurePosixPath(name).parents):
            raise Malformed("archive", f"{name!r} is inside another file")
    return files


def _name_problem(name: str) -> str:
    """Return why a path is unsafe to create on a learner's machine, or '' if it is safe."""
    stays_inside = "\\" not in name and all(part and not part.startswith(".") for part in name.split("/"))
    is_allowed = stays_inside and name.isprintable() and len(name.encode()) <= MAX_PATH_BYTES
    return "" if is_allowed else f"the file name {name[:80]!r} is not allowed"
