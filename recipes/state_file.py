"""The file in which a built-in learner keeps its state between restarts: safetensors, with JSON and a checksum."""

from __future__ import annotations

import fcntl
import itertools
import json
import os
import threading
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import torch
from blake3 import blake3
from safetensors import safe_open
from safetensors.torch import save_file
from torch import Tensor

from ..common.files import replacing
from ..common.log import get_logger
from ..common.tensors.flat_vectors import bytes_of

log = get_logger("learner")

FOLDER = ".learner-state"
"""The subfolder of --dir for learners' state. It is hidden, so that `--data .` does not read it as training data."""
_STATE = "state.safetensors"
_LOCK = "lock"
_TENSOR = "__tensor__"


class StateFile:
    """One learner's state file, locked until close(). A failed save is logged and keeps the previous file.

    Args:
        directory: The learner's --dir.
        owner: Learners with the same owner, such as replicas of a container, may continue each other's state. Each
            takes the newest state that no running learner holds.

    Raises:
        OSError: No folder can be created and locked.
    """

    def __init__(self, directory: Path, owner: str) -> None:
        self._held = ExitStack()
        self._writer: threading.Thread | None = None
        self._is_failing = False
        root = directory / FOLDER
        saved = sorted(root.glob(f"{owner}.*/{_STATE}"), key=os.path.getmtime, reverse=True)
        numbered = (root / f"{owner}.{number}" / _STATE for number in itertools.count(1))
        self.path = next(path for path in itertools.chain(saved, numbered) if self._claim(path.parent))

    def _claim(self, folder: Path) -> bool:
        folder.mkdir(parents=True, exist_ok=True)
        with ExitStack() as stack, suppress(BlockingIOError, FileNotFoundError):
            lock = stack.enter_context((folder / _LOCK).open("ab"))
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if os.path.samestat(os.fstat(lock.fileno()), (folder / _LOCK).stat()):  # close() may have removed it
                for partial in folder.glob(".*"):  # left by a learner that was killed while it saved
                    partial.unlink()
                self._held = stack.pop_all()
                return True
        return False

    @property
    def is_saving(self) -> bool:
        return self._writer is not None and self._writer.is_alive()

    def save(self, state_dict: Callable[[], Mapping[str, Any]], step: int) -> None:
        """Wait for the previous save, copy the state to host memory, and write it in the background."""
        self.wait()
        tensors: dict[str, Tensor] = {}

        def copy(tensor: Tensor) -> dict[str, str]:
            key = str(len(tensors))
            tensors[key] = tensor.detach().to("cpu", memory_format=torch.contiguous_format, copy=True)
            return {_TENSOR: key}

        try:
            text = json.dumps(state_dict(), default=copy)
            writer = threading.Thread(target=self._write, args=(text, tensors, step), name="save-state")
            writer.start()
            self._writer = writer
        except Exception as error:  # noqa: BLE001 - no memory, or a task's state that JSON cannot hold
            self._report(error)

    def _write(self, text: str, tensors: dict[str, Tensor], step: int) -> None:
        try:
            with replacing(self.path) as aside:
                save_file(tensors, aside, {"state": text, "checksum": _checksum(text, tensors)})
        except Exception as error:  # noqa: BLE001 - safetensors has its own error for a full disk
            self._report(error)
        else:
            self._is_failing = False
            log.info("state_saved", step=step, file=str(self.path))

    def _report(self, error: Exception) -> None:
        if not self._is_failing:
            warn_not_saved(self.path, error)
        self._is_failing = True

    def wait(self) -> None:
        if self._writer is not None:
            self._writer.join()

    def discard(self) -> None:
        self.wait()
        with suppress(OSError):
            self.path.unlink()

    def close(self) -> None:
        """Finish saving, remove the folder if it has no state, and release the lock."""
        self.wait()
        with self._held, suppress(OSError):
            if not self.path.exists():
                self.path.with_name(_LOCK).unlink()
                self.path.parent.rmdir()
                self.path.parent.parent.rmdir()


def warn_not_saved(path: Path, error: Exception) -> None:
    message = (
        f"cannot save this learner's state in {path} ({error}); training is not affected, but a restart would use an "
        "older state or none; free up space, or choose a different --dir"
    )
    log.warning("state_not_saved", message=message)


def read_state(path: Path) -> dict[str, Any]:
    """Read a state file; tuples become lists. Raises ValueError if it is unreadable or damaged."""
    try:
        with safe_open(path, framework="pt") as file:
            metadata = file.metadata()
            keys = file.keys()
            tensors = {key: file.get_tensor(key).clone() for key in keys}  # a mapping would pin the file's disk space
        is_intact = metadata["checksum"] == _checksum(metadata["state"], tensors)
    except Exception as error:
        raise ValueError(f"it is damaged or unreadable ({error})") from error
    if not is_intact:
        raise ValueError("it is damaged (wrong checksum)")
    return dict(json.loads(metadata["state"], object_hook=lambda d: tensors[d[_TENSOR]] if _TENSOR in d else d))


def _checksum(text: str, tensors: Mapping[str, Tensor]) -> str:
    checksum = blake3(text.encode())
    for key, tensor in sorted(tensors.items()):
        checksum.update(f"{key} {tensor.dtype} {list(tensor.shape)}".encode())
        if tensor.numel():
            checksum.update(bytes_of(tensor))
    return checksum.hexdigest()
