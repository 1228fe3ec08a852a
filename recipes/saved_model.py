"""Saves the built-in learner's final model on its own machine."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from safetensors import SafetensorError
from safetensors.torch import save_file
from torch import Tensor, nn

from ..common.errors import SaveFailed
from ..common.files import create_folder
from ..learner.model.temporary_copy import temporary_copies


def save_final_model(model: nn.Module, target: Path) -> Path:
    """Write model.safetensors into a new folder, named `target` or `target-2` and so on, and return that folder.

    Raises:
        SaveFailed: The folder cannot be written. Nothing is left behind.
    """

    def write(folder: Path) -> None:
        file = folder / "model.safetensors"
        save_tensors(model.state_dict(), file)
        file.chmod(folder.stat().st_mode & 0o666)  # safetensors creates owner-only files

    try:
        return create_folder(target, write)
    except (OSError, SafetensorError) as error:
        raise SaveFailed(
            f"cannot save the model to {target}: {error}; the run has finished, so copy the result from the hub instead"
        ) from error


def save_tensors(tensors: Mapping[str, Tensor], file: Path) -> None:
    """Write a safetensors file. The tensors are copied, since safetensors rejects tied weights."""
    copies = [tensor.contiguous() for tensor in temporary_copies(list(tensors.values()))]
    save_file(dict(zip(tensors, copies, strict=True)), file, {"format": "pt"})
