"""The metadata by which a model file describes the base model that it omits."""

from __future__ import annotations

import json

from ..schema import to_builtins
from .fragments import QUANTIZATION_STATE, Layout

PROVENANCE_KEYS = ("base", "base_revision", "adapter_config", "model_config", "local")


def base_metadata(layout: Layout) -> dict[str, str]:
    """Return the safetensors metadata with which `--init` verifies that a learner has the same base model.

    `missing` is a JSON list of the base tensors' names, and `base_layout` has their digests. The PROVENANCE_KEYS
    record where the model came from. Empty entries are omitted.
    """
    metadata = {key: value for key in PROVENANCE_KEYS if (value := getattr(layout.provenance, key))}
    if layout.base:
        missing = [name for spec in layout.base for name in (spec.name, *spec.tied) if QUANTIZATION_STATE not in name]
        metadata |= {"missing": json.dumps(missing), "base_layout": json.dumps(to_builtins(layout.base))}
    return metadata
