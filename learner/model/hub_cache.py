"""Finds the commit from which a Hugging Face model was loaded, which recent releases of transformers do not record."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn


def cached_revision(model: nn.Module, name: str) -> str:
    """Return the commit in the hub cache whose weights `model` holds, or "". Prefers main; uses no network."""
    constants = sys.modules.get("huggingface_hub.constants")
    plain = {n.replace(".base_layer", ""): p for n, p in model.named_parameters() if type(p) is nn.Parameter}
    weights = {n: p for n, p in plain.items() if not p.requires_grad} or plain
    prefix = f"{getattr(model, 'base_model_prefix', '')}."
    with suppress(OSError, SafetensorError):
        if constants is None or Path(name).exists():
            return ""
        repository = Path(constants.HF_HUB_CACHE, "--".join(["models", *name.split("/")]))
        main = [ref.read_text() for ref in repository.glob("refs/main")]
        for snapshot in sorted(repository.glob("snapshots/*"), key=lambda path: (path.name not in main, path)):
            if set(_compare(snapshot, weights, prefix)) == {True}:
                return snapshot.name
    return ""


def _compare(snapshot: Path, weights: Mapping[str, Tensor], prefix: str) -> Iterator[bool]:
    """For each tensor in both `snapshot` and `weights`, yield whether the first rows match. `prefix` is ignored."""
    weights = {name.removeprefix(prefix): tensor for name, tensor in weights.items()}
    for path in snapshot.glob("model*.safetensors"):
        with safe_open(path, framework="pt") as file:
            for key in file.keys():  # noqa: SIM118 - not a dict
                own = weights.get(key.removeprefix(prefix))
                saved = file.get_slice(key)
                if own is not None and own.numel() > 1 and list(own.shape) == saved.get_shape():
                    yield torch.equal(saved[:1].to(own.dtype), own[:1].cpu())
