"""Immutable folders on a `Storage`: tensors and one JSON document that are either complete or absent.

    NAME/*.safetensors   flat vectors
    NAME/state.json      everything else
    NAME/manifest.json   the format, and the size and checksum of each file

A folder is complete while its manifest exists. The manifest is created last, only if absent, and is deleted first.
"""

from __future__ import annotations

import errno
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import closing, suppress
from typing import TYPE_CHECKING, TypeVar

from blake3 import blake3

from ...common.errors import Malformed
from ...common.run import stored
from ...common.run.folder import MANIFEST, STATE, TENSORS, ListedFile, Manifest
from .backend import Bytes, Storage
from .stall import with_progress

if TYPE_CHECKING:  # `diloco status` reads only the JSON, and must not wait for torch
    from torch import Tensor

State = TypeVar("State")


def write_folder(
    storage: Storage, name: str, files: Mapping[str, Mapping[str, Tensor]], state: object, tag: str = ""
) -> int:
    """Write a folder durably, and return its size in bytes. Repeating a call is harmless.

    Args:
        storage: Where to write.
        name: The folder's key.
        files: The tensors of each file.
        state: The record for state.json.
        tag: A prefix for the file names. Writers that may compete for `name` must use different tags.

    Raises:
        FileExistsError: Another writer has completed the folder.
        OSError: The storage failed.
    """
    from ...common.tensors.tensor_chunks import tensor_chunks  # noqa: PLC0415

    document = stored.encode(state)
    listed = {}

    def hashed(file: str, chunks: Iterable[Bytes]) -> Iterator[Bytes]:
        size = 0
        checksum = blake3()
        for chunk in chunks:
            size += len(chunk)
            checksum.update(chunk)
            yield chunk
        listed[file] = ListedFile(size_bytes=size, blake3=checksum.hexdigest())

    for file, tensors in files.items():
        chunks = tensor_chunks({key: (each.dtype, each.shape) for key, each in tensors.items()}, tensors.__getitem__)
        tensor_bytes = sum(each.nbytes for each in tensors.values())
        storage.upload(f"{name}/{tag}{file}", hashed(file, with_progress(chunks)), tensor_bytes)
    storage.upload(f"{name}/{tag}{STATE}", hashed(STATE, with_progress([document])), len(document))
    manifest = stored.encode(Manifest(format=stored.FORMAT, tag=tag, files=listed))
    try:
        storage.create(f"{name}/{MANIFEST}", [manifest])
    except FileExistsError:
        if storage.get(f"{name}/{MANIFEST}") != manifest:
            raise
    with suppress(OSError):  # the other writers' files only take up space
        for key in storage.list(f"{name}/") if tag else ():
            if not key.startswith((f"{name}/{tag}", f"{name}/{MANIFEST}")):
                storage.delete(key)
    return sum(each.size_bytes for each in listed.values())


def read_folder(
    storage: Storage, name: str, kind: type[State], files: Iterable[str] = (TENSORS,)
) -> tuple[dict[str, Tensor], State]:
    """Read and verify a folder. Return the tensors in `files`, and its state.json as a record of type `kind`.

    Raises:
        Malformed: A file is missing, or differs from what was written.
        SettingError: The folder has an unsupported format.
        OSError: The storage failed, which says nothing about the folder.
    """

    def checked(file: str) -> Generator[Bytes]:
        key = f"{name}/{manifest.tag}{file}"
        checksum = blake3()
        with closing(storage.download(key)) as chunks:
            for chunk in with_progress(chunks):
                checksum.update(chunk)
                yield chunk
        if checksum.hexdigest() != manifest.files[file].blake3:
            raise Malformed("damaged", f"{storage}/{key} differs from what was written")

    try:
        manifest = stored.decode_versioned(storage.get(f"{name}/{MANIFEST}"), Manifest, f"{storage}/{name}")
        state = stored.decode(b"".join(checked(STATE)), kind)
        tensors = {}
        for file in files:
            from .tensor_file import read_tensors  # noqa: PLC0415

            with closing(checked(file)) as content:
                tensors.update(read_tensors(content, manifest.files[file].size_bytes))
        return tensors, state
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        if isinstance(error, OSError):
            is_damage = isinstance(error, FileNotFoundError) or error.errno == errno.EIO
            if not is_damage:
                raise
        raise Malformed("damaged", f"{storage}/{name}: {type(error).__name__}: {error}") from error


def check_format(storage: Storage, name: str) -> None:
    """Raise SettingError if a folder has an unsupported format. A missing or damaged one is left to `read_folder`."""
    with suppress(FileNotFoundError, ValueError):
        stored.decode_versioned(storage.get(f"{name}/{MANIFEST}"), Manifest, f"{storage}/{name}")


def remove_folder(storage: Storage, name: str) -> None:
    """Delete a complete or incomplete folder. Raises OSError."""
    storage.delete(f"{name}/{MANIFEST}")
    for key in storage.list(f"{name}/"):
        storage.delete(key)
