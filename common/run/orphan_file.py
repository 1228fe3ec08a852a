"""Metadata of the safetensors file that an orphaned learner saves: the run's settings and the model's global step."""

from __future__ import annotations

import json
from pathlib import Path

from safetensors import SafetensorError, safe_open

from ..errors import SettingError
from .folder import Setup

_SETUP = "diloco_setup"
_STEP = "diloco_step"


def orphan_metadata(setup: Setup, step: int) -> dict[str, str]:
    return {_SETUP: json.dumps(setup.to_map()), _STEP: str(step)}


def read_orphan(path: Path) -> tuple[Setup, int] | None:
    """Return the settings and global step in a model file that a learner saved when it lost its syncer.

    Returns None if `path` is any other file.

    Raises:
        SettingError: The metadata is damaged, or has a different format.
    """
    try:
        with safe_open(path, framework="numpy") as file:  # "pt" would import torch
            metadata = file.metadata() or {}
    except (OSError, SafetensorError):
        return None
    if _SETUP not in metadata:
        return None
    try:
        content = json.loads(metadata[_SETUP])
        step = int(metadata[_STEP])
    except (ValueError, KeyError, RecursionError) as error:
        raise SettingError(f"cannot read the run's settings in {path}: {error}; use another learner's file") from error
    stored = Setup.from_map(content, str(path))
    return Setup(settings=stored.settings, task=stored.task, data_hash=stored.data_hash), step
