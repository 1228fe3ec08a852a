"""Writes a model as a folder for peft or transformers: for `diloco export`, and on each machine at the end of a run."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from safetensors.torch import save_file
from torch import Tensor, nn

from ..common.config import TaskSettings
from ..common.errors import SaveFailed, SettingError
from ..common.files import create_folder, write_json
from ..common.run.folder import display_path
from ..common.tensors.fragments import Layout, Provenance
from ..learner.model.base import provenance_of
from ..learner.model.temporary_copy import temporary_copies
from ..syncer.storage.adapter_folder import PEFT_PREFIX, WEIGHTS, without_adapter_name
from .huggingface_task import HuggingFaceTask, load_tokenizer
from .pretrained import explained, full_name
from .task import Task

PLAIN_FILE = "export the tensors with --to FILE.safetensors"
_IMPORTS_CODE = ("auto_mapping", "megatron_config", "megatron_core")
"""Adapter configuration entries that import Python modules. They are dropped because a learner supplied them."""


def save_result(task: TaskSettings, directory: Path, write: Callable[[Path], object], prefix: str = "") -> str:
    """Create a new folder in `directory` with `write`, and return the line that tells the user where it is.

    Raises:
        SettingError: The folder cannot be written. Nothing is left behind.
    """
    kind = "adapter" if task.lora else "model"
    target = directory.absolute() / f"{prefix}{kind}"
    with explained(f"cannot save the {kind} to {display_path(target)}"):
        return f"saved the {kind} to {display_path(create_folder(target, write))}"


def save_learners_model(task: Task, model: nn.Module, layout: Layout, directory: Path, run: str) -> str:
    """Save a built-in learner's final model to a new folder, and return the line to print. Raises SaveFailed."""
    try:
        return save_result(task.settings, directory, partial(_write_trained, task, model, layout), f"{run}-")
    except SettingError as error:
        raise SaveFailed(f"{error}; the run has finished, so copy the result from the hub instead") from error


def _write_trained(task: Task, model: nn.Module, layout: Layout, target: Path) -> None:
    settings = task.settings
    name = full_name(task.local.model) or settings.model
    if not isinstance(task, HuggingFaceTask):
        _save_tensors(model.state_dict(), target / "model.safetensors")
    elif settings.lora:
        revision = settings.model_commit if name == settings.model else ""
        base = {"base_model_name_or_path": name, "revision": revision or None}
        write_adapter(layout, model.state_dict(), adapter_config(provenance_of(model, "")) | base, target)
        write_tokenizer(task.folder, name, target)
    else:
        write_full_model(model, task.folder, name, target)
    make_readable(target)


def adapter_config(provenance: Provenance) -> dict[str, Any]:
    """Return peft's configuration, or {} for a model without an adapter. Raises SettingError unless it is LoRA."""
    config = provenance.adapter
    if config and config.get("peft_type") != "LORA":
        raise SettingError(f"only LoRA adapters can be written as a folder; {PLAIN_FILE}")
    return {key: value for key, value in config.items() if key not in _IMPORTS_CODE}


def write_adapter(layout: Layout, tensors: Mapping[str, Tensor], config: dict[str, Any], target: Path) -> None:
    """Write peft's checkpoint format. Unlike save_pretrained(), this needs neither the base model nor its class."""
    trained = {name for spec in layout.trainable for name in (spec.name, *spec.tied)}
    adapter = {}
    for name in (name for spec in layout.tensors for name in (spec.name, *spec.tied)):
        key = without_adapter_name(name)
        if key != name or name in trained:
            if PEFT_PREFIX not in key or name not in tensors:
                raise SettingError(f"{name} is not a trained part of a PeftModel; {PLAIN_FILE}")
            adapter[key[key.index(PEFT_PREFIX) :]] = tensors[name]
    target.mkdir(parents=True, exist_ok=True)
    _save_tensors(adapter, target / WEIGHTS)
    write_json(target / "adapter_config.json", config | {"inference_mode": True})


def write_full_model(model: Any, source: Path, name: str, target: Path) -> None:
    """Write a transformers model with the generation settings and the tokenizer in the folder `source`."""
    from transformers import GenerationConfig  # noqa: PLC0415

    if (source / "generation_config.json").exists():
        model.generation_config = GenerationConfig.from_pretrained(source)
    target.mkdir(parents=True, exist_ok=True)
    model.save_pretrained(target)
    write_tokenizer(source, name, target)


def write_tokenizer(source: Path, name: str, target: Path) -> None:
    """Write the tokenizer in the folder `source`, if it has one."""
    if any(source.glob("tokenizer*")):
        load_tokenizer(source, name).save_pretrained(target)


def make_readable(target: Path) -> None:
    """Give the weights the permissions of the other files, because safetensors creates owner-only files."""
    mode = next(target.glob("*config.json"), target).stat().st_mode & 0o666
    for written in target.glob("*.safetensors"):
        written.chmod(mode)


def _save_tensors(tensors: Mapping[str, Tensor], file: Path) -> None:
    # safetensors refuses tensors that share memory, as tied weights do.
    copies = [each.contiguous() for each in temporary_copies(list(tensors.values()))]
    save_file(dict(zip(tensors, copies, strict=True)), file, {"format": "pt"})
