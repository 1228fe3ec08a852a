"""Reads a run's initial model (version 0) from a LoRA adapter that was saved by peft's save_pretrained()."""

from __future__ import annotations

import json
import re
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor

from ...common.errors import SettingError
from ...common.tensors.digests import base_digest
from ...common.tensors.flat_vectors import rows_of
from ...common.tensors.fragments import Plan

WEIGHTS = "adapter_model.safetensors"
PEFT_PREFIX = "base_model.model."
_OPTIONS = ("peft_type", "r", "lora_alpha", "use_rslora", "alpha_pattern")
_REMEDY = "train with the adapter's own configuration, or omit --init"


def is_adapter_folder(path: Path) -> bool:
    return (path / "adapter_config.json").exists()


def without_adapter_name(name: str) -> str:
    """Return a parameter's name as peft saves it."""
    name = re.sub(r"\.modules_to_save\.[^.]+", "", name)
    return re.sub(r"(\.lora_(?:A|B|embedding_[AB]|magnitude_vector)|\.trainable_tokens_delta)\.[^.]+", r"\1", name)


def read_adapter(plan: Plan, path: Path) -> list[Tensor]:
    """Read a saved adapter into one flat f32 vector per fragment. Averaged buffers, which it lacks, are zero.

    Raises SettingError unless the adapter matches the learner's.
    """
    try:
        config = dict(json.loads((path / "adapter_config.json").read_bytes()))
        saved = load_file(path / WEIGHTS)
    except (OSError, ValueError, TypeError, SafetensorError) as error:
        raise SettingError(f"cannot read the adapter in {path}: {error}") from error
    for option in _OPTIONS:
        theirs, own = config.get(option), plan.layout.provenance.adapter.get(option)
        is_set = theirs or own  # None, False and {} all mean that the option is off
        if is_set and theirs != own:
            raise SettingError(f"{path} has {option}={theirs}, but the model has {own}; {_REMEDY}")
    specs = {_key(without_adapter_name(name)): spec for spec in plan.layout.tensors for name in (spec.name, *spec.tied)}
    tensors = {}
    for name, tensor in saved.items():
        spec = specs.get(_key(name))
        if spec is not None and spec.kind == "trainable" and spec.shape == tensor.shape:
            tensors[spec.name] = tensor
        elif spec is None or spec.kind != "base" or not spec.has_values(base_digest(tensor)):
            raise SettingError(f"{path} has {name} {list(tensor.shape)}, which the model does not train; {_REMEDY}")
    vectors = [torch.zeros(part.length, dtype=torch.float32, device="cpu") for part in plan.fragments]
    for part, vector in zip(plan.fragments, vectors, strict=True):
        if part.is_averaged:
            continue
        for span in part.spans:
            if span.tensor.name not in tensors:
                raise SettingError(f"{path} has no {span.tensor.describe()}; {_REMEDY}")
            vector[span.offset : span.stop] = rows_of(span, tensors[span.tensor.name]).reshape(-1)
    return vectors


def _key(name: str) -> str:
    """Normalize a parameter name for matching: drop peft's prefix, and the `.weight` suffix that it omits for DoRA."""
    return name.split(PEFT_PREFIX, 1)[-1].removesuffix(".weight")
