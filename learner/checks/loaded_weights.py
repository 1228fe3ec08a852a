"""Detects a join that discards weights which the user has loaded.

PyTorch does not record where weights came from, so this is a heuristic. It looks at the parameters whose initial values
are predictable: those of normalization layers and LoRA's B matrices are constant, and biases are constant or bounded.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor, nn

from ...common.tensors.digests import digest
from ..model.tensors import TensorEntry, is_wrapper, own_part

SAMPLE_ELEMENTS = 4096
NEGLIGIBLE_BIAS = 1e-4
"""Biases up to this magnitude count as freshly initialized. Vision transformers start with noise of about 1e-6."""
ROUNDING = 1.01


class LoadedWeights:
    """Detects weights that the script has loaded from a checkpoint, and whether joining the run overwrites them.

    It samples the trainable parameters that do not look freshly initialized. Create it before the join.

    Attributes:
        id: Equal for models that were loaded from the same checkpoint; empty for a freshly initialized model.
    """

    def __init__(self, model: nn.Module, entries: Sequence[TensorEntry], *, in_mesh: bool) -> None:
        trainable = {
            id(tensor): entry
            for entry in entries
            for tensor in entry.objects
            if entry.kind == "trainable" and not is_wrapper(own_part(tensor))
        }
        constants = []
        biases = []
        for path, module in model.named_modules():
            own = dict(module.named_parameters(recurse=False))
            entry = trainable.get(id(own.get("bias", own.get("weight"))))
            if entry is None:
                continue
            if type(module).__name__.rstrip("123d").endswith("Norm") or "lora_B" in path:
                if _varies(values := _sample(entry)):
                    constants.append((entry, values))
            elif "bias" in own and "weight" in own and _varies(values := _sample(entry)):
                # The default initializer writes once, and load_state_dict() again. So does the broadcast of DDP.
                is_rewritten = not (in_mesh or entry.tensor.is_inference()) and entry.tensor._version > 1  # noqa: SLF001
                default_bound = ROUNDING / math.sqrt(max(1, math.prod(own["weight"].shape[1:])))
                if values.abs().max() > (NEGLIGIBLE_BIAS if is_rewritten else default_bound):
                    biases.append((entry, values))
        # Biases count only in the absence of better evidence, because a custom initializer looks like loading. For
        # example, transformers initializes the new head of a pretrained ResNet twice.
        self._samples = constants or biases
        # Rank 0 holds the first elements however the model is sharded.
        heads = [values[:2] for _, values in self._samples]
        self.id = digest(torch.cat(heads))[:16] if heads else ""

    def first_replaced(self) -> str | None:
        """Return the name of the first loaded parameter that the join has overwritten with other values, or None."""
        return next((entry.name for entry, values in self._samples if not torch.equal(_sample(entry), values)), None)


def _sample(entry: TensorEntry) -> Tensor:
    return own_part(entry.tensor).reshape(-1)[:SAMPLE_ELEMENTS].to("cpu", torch.float32, copy=True)


def _varies(values: Tensor) -> bool:
    return bool((values != values[:1]).any())
