"""Atomically written folders: tensors and one JSON document that are either complete or absent.

    NAME/tensors.safetensors   flat vectors
    NAME/state.json            everything else
    NAME/manifest.json         {"format": FORMAT, "files": {name: [bytes, sha256]}}, written last

A folder is written under a temporary name next to its path; after every file is synced it is renamed.
"""

from __future__ import annotations

import hashlib
import json
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from torch import Tensor

from ...common.errors import Malformed, SettingError
from ...common.files import WRITING, sync
from .tensor_file import read_tensors, write_tensors

FORMAT = 4
"""Increase it when the content of a checkpoint or its meaning changes. Other formats are refused."""
TENSORS, STATE, MANIFEST = "tensors.safetensors", "state.json", "manifest.json"
REMOVING = ".removing-"
"""Prefix of a folder's name while it is being removed."""


def write_folder(path: Path, tensors: Mapping[str, Tensor], state: Mapping[str, Any]) -> int:
    """Create the folder `path`, durable when this returns; its size in bytes.

    OSError if that fails or `path` exists; nothing is left behind then.
    """
    temporary = path.with_name(WRITING + path.name)
    shutil.rmtree(temporary, ignore_errors=True)
    try:
        temporary.mkdir()
        forms = {name: (tensor.dtype, tensor.shape) for name, tensor in tensors.items()}
        hashes = {TENSORS: write_tensors(temporary / TENSORS, forms, tensors.__getitem__)}
        (temporary / STATE).write_text(json.dumps(state), "utf-8")
        hashes[STATE] = _sha256(temporary / STATE)
        files = {name: ((temporary / name).stat().st_size, sha256) for name, sha256 in hashes.items()}
        (temporary / MANIFEST).write_text(json.dumps({"format": FORMAT, "files": files}), "utf-8")
        for name in (TENSORS, STATE, MANIFEST):
            sync(temporary / name)
        sync(temporary)
        temporary.rename(path)
    except BaseException:
        shutil.rmtree(temporary, ignore_errors=True)
        raise
    sync(path.parent)
    return sum(size for size, _ in files.values())


def read_folder(path: Path, wanted: Callable[[str], bool] = lambda _: True) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """The tensors with a `wanted` name (in memory of their own) and the state. Malformed("damaged") if any byte of the
    folder differs from what was written; SettingError if it has a different format.
    """
    try:
        manifest = json.loads((path / MANIFEST).read_text("utf-8"))
        if manifest["format"] != FORMAT:
            raise SettingError(
                f"{path} has format {manifest['format']}, but this version of the package reads format {FORMAT}; "
                "use the version that wrote it, or start a new run in a different directory"
            )
        for name in (TENSORS, STATE):
            size, sha256 = manifest["files"][name]
            if (path / name).stat().st_size != size or _sha256(path / name) != sha256:
                raise Malformed("damaged", f"{path / name} differs from what was written")
        state = json.loads((path / STATE).read_text("utf-8"))
        return read_tensors(path / TENSORS, wanted), state
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise Malformed("damaged", f"{path}: {type(error).__name__}: {error}") from error


def remove_folder(path: Path) -> None:
    """Remove a folder so that no reader sees it in part; `clean` removes what is left."""
    gone = path.with_name(REMOVING + path.name)
    shutil.rmtree(gone, ignore_errors=True)
    try:
        path.rename(gone)
    except OSError:
        return  # it stays complete; the next save tries again
    shutil.rmtree(gone, ignore_errors=True)


def clean(parent: Path) -> None:
    """Remove folders and files that were not completed, or not completely removed."""
    for left in parent.iterdir():
        if left.name.startswith((WRITING, REMOVING)):
            shutil.rmtree(left, ignore_errors=True) if left.is_dir() else left.unlink(missing_ok=True)


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
