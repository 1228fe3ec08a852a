"""Immutable folders on a `Storage`: tensors and one JSON document that are either complete or absent.

    NAME/*.safetensors   flat vectors
    NAME/state.json      everything else
    NAME/manifest.json   {"format": FORMAT, "tag": "", "files": {name: [bytes, BLAKE3]}}

A folder is complete while its manifest exists. The manifest is created last, only if absent, and is deleted first.
"""

from __future__ import annotations

import errno
import json
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any

from blake3 import blake3

from ...common.errors import Malformed, SettingError
from ...common.run.folder import MANIFEST, STATE, TENSORS
from .backend import Bytes, Storage
from .stall import with_progress

if TYPE_CHECKING:  # `diloco status` reads only the JSON, and must not wait for torch
    from torch import Tensor

FORMAT = 18
"""The checkpoint format version. Increase it when the content or its meaning changes; other versions are refused."""


def write_folder(
    storage: Storage, name: str, files: Mapping[str, Mapping[str, Tensor]], state: Mapping[str, Any], tag: str = ""
) -> int:
    """Write a folder durably, and return its size in bytes. Repeating a call is harmless.

    Args:
        storage: Where to write.
        name: The folder's key.
        files: The tensors of each file.
        state: JSON data.
        tag: A prefix for the file names. Writers that may compete for `name` must use different tags.

    Raises:
        FileExistsError: Another writer has completed the folder.
        OSError: The storage failed.
    """
    from ...common.tensors.tensor_chunks import tensor_chunks  # noqa: PLC0415

    document = json.dumps(state).encode()
    listed = {}

    def hashed(file: str, chunks: Iterable[Bytes]) -> Iterator[Bytes]:
        size = 0
        checksum = blake3()
        for chunk in with_progress(chunks):
            size += len(chunk)
            checksum.update(chunk)
            yield chunk
        listed[file] = (size, checksum.hexdigest())

    for file, tensors in files.items():
        chunks = tensor_chunks({key: (each.dtype, each.shape) for key, each in tensors.items()}, tensors.__getitem__)
        storage.upload(f"{name}/{tag}{file}", hashed(file, chunks), sum(each.nbytes for each in tensors.values()))
    storage.upload(f"{name}/{tag}{STATE}", hashed(STATE, [document]), len(document))
    manifest = json.dumps({"format": FORMAT, "tag": tag, "files": listed}).encode()
    try:
        storage.create(f"{name}/{MANIFEST}", [manifest])
    except FileExistsError:
        if storage.get(f"{name}/{MANIFEST}") != manifest:
            raise
    with suppress(OSError):  # the other writers' files only take up space
        for key in storage.list(f"{name}/") if tag else ():
            if not key.startswith((f"{name}/{tag}", f"{name}/{MANIFEST}")):
                storage.delete(key)
    return sum(size for size, _ in listed.values())


def read_folder(
    storage: Storage, name: str, files: Iterable[str] = (TENSORS,)
) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Read and verify a folder. Return the tensors in `files`, and the content of its state.json.

    Raises:
        Malformed: A file is missing, or differs from what was written.
        SettingError: The folder has a different format.
        OSError: The storage failed, which says nothing about the folder.
    """

    def checked(file: str) -> Generator[Bytes]:
        key = f"{name}/{manifest['tag']}{file}"
        checksum = blake3()
        with closing(storage.download(key)) as chunks:
            for chunk in with_progress(chunks):
                checksum.update(chunk)
                yield chunk
        if checksum.hexdigest() != manifest["files"][file][1]:
            raise Malformed("damaged", f"{storage}/{key} differs from what was written")

    try:
        manifest = json.loads(storage.get(f"{name}/{MANIFEST}"))
        _require_format(manifest["format"], f"{storage}/{name}")
        state = json.loads(b"".join(checked(STATE)))
        tensors = {}
        for file in files:
            from .tensor_file import read_tensors  # noqa: PLC0415

            with closing(checked(file)) as content:
                tensors.update(read_tensors(content, manifest["files"][file][0]))
        return tensors, state
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        if isinstance(error, OSError):
            is_damage = isinstance(error, FileNotFoundError) or error.errno == errno.EIO
            if not is_damage:
                raise
        raise Malformed("damaged", f"{storage}/{name}: {type(error).__name__}: {error}") from error


def check_format(storage: Storage, name: str) -> None:
    """Raise SettingError if a folder has a different format. A missing or damaged one is left to `read_folder`."""
    try:
        found = json.loads(storage.get(f"{name}/{MANIFEST}"))["format"]
    except (FileNotFoundError, ValueError, LookupError, TypeError):
        return
    _require_format(found, f"{storage}/{name}")


def _require_format(found: object, folder: str) -> None:
    if found != FORMAT:
        raise SettingError(
            f"{folder} has format {found}, but this version of the package reads format {FORMAT}; use the version "
            "that wrote it to finish the run, or to export its model for a new run (see docs/operate/upgrade.md)"
        )


def remove_folder(storage: Storage, name: str) -> None:
    """Delete a complete or incomplete folder. Raises OSError."""
    storage.delete(f"{name}/{MANIFEST}")
    for key in storage.list(f"{name}/"):
        storage.delete(key)
