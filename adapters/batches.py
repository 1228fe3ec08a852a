"""Helpers for a trainer's batches: reseeding their augmentation, and counting their tokens."""

from __future__ import annotations

import random
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ..learner.data.loaders import SEEDS


def reseed_process(seed: int) -> None:
    """Reseed the global random generators, so that each learner gets different dropout, augmentation and data.

    The seed is added to the script's own, so ranks that were seeded alike stay alike, and others stay different.
    """
    torch.manual_seed((torch.initial_seed() + seed) % SEEDS)
    random.seed(random.getrandbits(32) + seed)
    np.random.seed((np.random.randint(2**31) + seed) % SEEDS)  # noqa: NPY002 - the generator that scripts use


def main_input(batch: Any) -> Tensor | None:
    """Return the batch's `input_ids`, or else its first tensor, preferring any other key to `labels`."""
    if isinstance(batch, Tensor):
        return batch if batch.ndim else None
    if isinstance(batch, Mapping):
        batch = [batch[key] for key in sorted(batch, key=lambda key: (key != "input_ids", key in ("label", "labels")))]
    if isinstance(batch, list | tuple):
        return next((found for found in map(main_input, batch) if found is not None), None)
    return None


def count_tokens(batch: Any) -> int:
    """Count the tokens of a batch, without padding if it has an attention mask. Float inputs count as samples."""
    if isinstance(batch, Mapping) and isinstance(mask := batch.get("attention_mask"), Tensor) and mask.ndim == 2:
        return int(mask.count_nonzero())
    inputs = main_input(batch)
    if inputs is None:
        return len(batch) if isinstance(batch, list) else 1
    return len(inputs) if inputs.is_floating_point() else inputs.numel()
