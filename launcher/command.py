"""The user's command in `diloco up -- COMMAND`, and the GPUs assigned to each copy."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path

from typing_extensions import Self

from ..common.errors import SettingError
from ..common.files import write_text
from ..common.run import stored
from ..common.run.folder import RunFolder
from ..common.schema import Record

_FILE = "command.json"
_PLAIN_WORD = re.compile(r"[\w./][\w./-]*")
"""Neither an option, nor an assignment or a URL."""
_GPU_DRIVERS = tuple(Path("/dev", name) for name in ("nvidiactl", "kfd", "dxg"))
"""The device files of NVIDIA's driver, of AMD's, and of WSL 2."""
_GPU_QUERY_SECONDS = 30


class SavedCommand(Record, frozen=True, kw_only=True):
    words: list[str]
    directory: str
    folder_identity: str


@dataclass(frozen=True)
class Command:
    """A program with its arguments, and its working directory."""

    words: Sequence[str]
    directory: Path

    def __post_init__(self) -> None:
        """Raise SettingError if the program is not executable."""
        program = self.for_learner("learner-1")[0]
        # Relative paths, also those on PATH, start at the command's directory.
        folders = [""] if os.sep in program else os.get_exec_path()
        with suppress(OSError):
            directory = self.directory.resolve(strict=True)
            if any(shutil.which(directory / folder / program) for folder in folders):
                return
        script = program if program.endswith(".py") else "train.py"
        raise SettingError(
            f"{program!r} is not an executable on PATH or in {self.directory}; pass the full training command, "
            f"for example: diloco up -- python {script}"
        )

    def for_learner(self, name: str) -> list[str]:
        return expand(self.words, name)

    def abbreviated(self) -> list[str]:
        """Return the program and its script or subcommand, such as `trl sft ...`. The arguments may contain secrets."""
        shown = list(takewhile(_PLAIN_WORD.fullmatch, self.words[:2]))
        return shown if len(shown) == len(self.words) else [*shown, "..."]

    def save(self, folder: RunFolder) -> None:
        """Save the command for --resume. Only the owner can read the file, because arguments may contain secrets."""
        saved = SavedCommand(words=list(self.words), directory=str(self.directory), folder_identity=_identity(folder))
        write_text(folder.path / _FILE, stored.encode(saved).decode(), 0o600)

    @classmethod
    def load(cls, folder: RunFolder) -> Self | None:
        """Load the saved command, or return None if it is missing or the folder is a copy, whose code is untrusted."""
        with suppress(OSError, ValueError, IndexError):
            saved = stored.decode((folder.path / _FILE).read_bytes(), SavedCommand)
            if saved.folder_identity == _identity(folder):
                return cls(saved.words, Path(saved.directory))
        return None


def expand(words: Sequence[str], name: str) -> list[str]:
    """Replace `{learner}` in a command's words with a learner's name."""
    return [word.replace("{learner}", name) for word in words]


def _identity(folder: RunFolder) -> str:
    return f"{folder.path.stat().st_ino} {folder.path.resolve()}"


def visible_gpus(device: str) -> list[str]:
    """Return the CUDA_VISIBLE_DEVICES entries that --device selects. Raises SettingError for an invalid device."""
    if device == "cpu":
        return []
    match = re.fullmatch(r"auto|cuda(?::(\d+))?", device)
    if match is None:
        raise SettingError(f"--device {device} cannot be assigned to a command; use auto, cpu, cuda or cuda:N")
    listed = os.environ.get("CUDA_VISIBLE_DEVICES")
    if listed is None:
        gpus = [str(index) for index in range(_count_gpus(is_expected=device != "auto"))]
    else:
        gpus = [gpu for gpu in listed.replace(" ", "").split(",") if gpu not in ("", "-1")]
    if match[1] is not None and int(match[1]) >= len(gpus):
        raise SettingError(f"--device {device} does not exist: {len(gpus)} GPUs are visible")
    return gpus if match[1] is None else [gpus[int(match[1])]]


def _count_gpus(*, is_expected: bool) -> int:
    """Count this machine's CUDA or ROCm GPUs. Importing torch takes seconds, so that is the last resort."""
    with suppress(OSError, subprocess.SubprocessError):
        query = ["nvidia-smi", "--query-gpu=index", "--format=csv,noheader"]
        listing = subprocess.run(query, capture_output=True, check=True, timeout=_GPU_QUERY_SECONDS).stdout
        if count := sum(line.strip().isdigit() for line in listing.splitlines()):
            return count
    if not (is_expected or any(driver.exists() for driver in _GPU_DRIVERS)):
        return 0
    from ..common.tensors.device import device_count

    return device_count("cuda")


def split_gpus(gpus: list[str], copies: int) -> list[list[str]]:
    """Divide the GPUs evenly among the copies of a command. If there are too few, they are shared round-robin."""
    if not gpus:
        return [[] for _ in range(copies)]
    each = max(1, len(gpus) // copies)
    return [gpus[index * each % len(gpus) :][:each] for index in range(copies)]
