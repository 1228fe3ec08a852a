"""Hugging Face files of a run with `--task hf`: the model's configuration and its tokenizer.

Each process reads its own copies, and the run compares their hashes: nothing that arrives over the network decides
which model is built.
"""

from __future__ import annotations

import hashlib
import shutil
from dataclasses import dataclass
from pathlib import Path

from ..config import Settings
from ..errors import SettingError

_BESIDE_CONFIG = ("generation_config.json",)
_BESIDE_TOKENIZER = ("tokenizer_config.json", "special_tokens_map.json", "chat_template.jinja")
"""What else `from_pretrained` reads from the folders of both files."""


@dataclass(frozen=True, kw_only=True)
class HuggingFaceFiles(Settings):
    """Both files; only `--task hf` uses them."""

    model_config: Path | None = None
    """For --task hf: the model's configuration, a config.json or a folder that has one."""
    tokenizer: Path | None = None
    """For --task hf: the tokenizer, a tokenizer.json or a folder that has one."""

    @property
    def config_json(self) -> Path | None:
        return _inside(self.model_config, "config.json")

    @property
    def tokenizer_json(self) -> Path | None:
        return _inside(self.tokenizer, "tokenizer.json")

    def completed(self, other: HuggingFaceFiles) -> HuggingFaceFiles:
        """These files; where one is not given, that of `other`."""
        return HuggingFaceFiles(
            model_config=self.model_config or other.model_config, tokenizer=self.tokenizer or other.tokenizer
        )

    def hashes(self) -> dict[str, str]:
        """Name in TaskSettings -> SHA-256 (hex) of each file that is given. SettingError if one cannot be read."""
        files = {"model_config_hash": self.config_json, "tokenizer_hash": self.tokenizer_json}
        return {name: _sha256(path) for name, path in files.items() if path is not None}

    def copy_to(self, folder: Path, leave_out: str = "") -> None:
        """Copy the files into `folder`, which is then valid for both options. OSError if that fails."""
        files = {"config.json": self.config_json, "tokenizer.json": self.tokenizer_json}
        for option, names in ((self.model_config, _BESIDE_CONFIG), (self.tokenizer, _BESIDE_TOKENIZER)):
            if option is not None and option.is_dir():
                files |= {name: option / name for name in names if (option / name).is_file()}
        for name, path in files.items():
            if path is not None and name != leave_out:
                folder.mkdir(exist_ok=True)
                shutil.copyfile(path, folder / name)


NO_FILES = HuggingFaceFiles()


def _inside(path: Path | None, name: str) -> Path | None:
    return path / name if path is not None and path.is_dir() else path


def _sha256(path: Path) -> str:
    try:
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    except OSError as error:
        raise SettingError(
            f"cannot read {path}: {error.strerror}; --model-config needs a folder with config.json, and --tokenizer "
            "one with tokenizer.json, as `hf download NAME --local-dir FOLDER` and save_pretrained() write them"
        ) from error
