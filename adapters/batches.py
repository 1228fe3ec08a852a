"""Helpers for a trainer's batches: reseeding their order, finding their main input, and counting their tokens."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import BatchSampler, DistributedSampler, RandomSampler

SEEDS = 2**32

PREFETCHED_BATCHES = 8
"""Most batches that a loader's workers together may prefetch when learners share epochs; at least two per worker."""


def reseed_process(seed: int) -> None:
    """Reseed the global random generators, so that each learner gets different dropout, augmentation and data.

    The seed is added to the script's own, so ranks that were seeded alike stay alike, and others stay different.
    """
    torch.manual_seed((torch.initial_seed() + seed) % SEEDS)
    random.seed(random.getrandbits(32) + seed)
    np.random.seed((np.random.randint(2**31) + seed) % SEEDS)  # noqa: NPY002 - the generator that scripts use


def reseed_workers(loader: Any, seed: int) -> None:
    """Add `seed` to the seed of a data loader's future workers, so that learners augment their rows differently."""
    if isinstance(of_workers := getattr(loader, "generator", None), torch.Generator):
        of_workers.manual_seed((of_workers.initial_seed() + seed) % SEEDS)


def reseed_order(loader: Any, seed: int) -> bool:
    """Add `seed` to the seeds of a loader whose rows the run does not assign. Return whether its order changes."""
    if is_datasets_stream(loader):
        loader.dataset.set_epoch(seed)
        return True
    shuffles = False
    for sampler in {id(each): each for each in samplers_of(loader)}.values():
        for name in ("seed", "initial_seed"):  # of DistributedSampler, and of accelerate's SeedableRandomSampler
            if isinstance(own := getattr(sampler, name, None), int):
                setattr(sampler, name, (own + seed) % SEEDS)
                shuffles = True
        if getattr(sampler, "generator", ...) is None:  # a resumed Trainer would restore the global generator
            sampler.generator = torch.Generator().manual_seed(torch.initial_seed())
        if isinstance(generator := getattr(sampler, "generator", None), torch.Generator):
            generator.manual_seed((generator.initial_seed() + seed) % SEEDS)
            shuffles = True
    return shuffles


def plain_batch_sampler(loader: Any, world_size: int) -> BatchSampler | None:
    """Return the loader's BatchSampler if the learner's `world_size` ranks visit each row once, in a random order.

    Return None for any other sampler, including a subclass, because the script may depend on its order.
    """
    candidates = {each for each in samplers_of(loader) if type(each) is BatchSampler}
    if len(candidates) != 1:
        return None
    (batches,) = candidates
    sampler: Any = batches.sampler
    if type(sampler) is DistributedSampler:
        shuffles = sampler.shuffle and not sampler.drop_last
        rows = len(sampler.dataset)  # type: ignore[arg-type]
        is_split = sampler.num_replicas == world_size
    elif type(sampler) is RandomSampler or type(sampler).__name__ == "SeedableRandomSampler":
        shuffles = not sampler.replacement
        rows = len(sampler)
        is_split = world_size == 1 or type(loader).__module__.startswith("accelerate.")
    else:
        return None
    return batches if shuffles and is_split and rows == count_rows([loader]) else None


def is_datasets_stream(loader: Any) -> bool:
    """Whether the loader reads a datasets.IterableDataset, whose epoch seeds its shard order and shuffle buffer."""
    dataset = getattr(loader, "dataset", None)
    return type(dataset).__module__.startswith("datasets.") and hasattr(dataset, "set_epoch")


def samplers_of(owner: Any) -> Iterator[Any]:
    """Yield the samplers that a loader or a sampler wraps, outermost first."""
    wrapped = [getattr(owner, name, None) for name in ("sampler", "batch_sampler")]
    for name in ("samplers", "batch_samplers"):  # one for each dataset, as in sentence-transformers
        if isinstance(several := getattr(owner, name, None), list | tuple):
            wrapped += several
    for sampler in wrapped:
        if sampler is not None:
            yield sampler
            yield from samplers_of(sampler)


def main_input(batch: Any) -> Tensor | None:
    """Return the batch's `input_ids`, or else its first tensor, preferring any other key to `labels`."""
    if isinstance(batch, Tensor):
        return batch if batch.ndim else None
    if isinstance(batch, Mapping):
        batch = [batch[key] for key in sorted(batch, key=lambda key: (key != "input_ids", key in ("label", "labels")))]
    if isinstance(batch, list | tuple):
        return next((found for found in map(main_input, batch) if found is not None), None)
    return None


def count_rows(loaders: Iterable[Any]) -> int | None:
    """Return the total length of the loaders' datasets, or None if any length is unknown."""
    try:
        return sum(len(loader.dataset) for loader in loaders) or None
    except (AttributeError, TypeError, NotImplementedError):  # a stream, or a loader without a dataset
        return None


def count_tokens(batch: Any) -> int:
    """Count the tokens of a batch, without padding if it has an attention mask. Float inputs count as samples."""
    if isinstance(batch, Mapping) and isinstance(mask := batch.get("attention_mask"), Tensor) and mask.ndim == 2:
        return int(mask.count_nonzero())
    inputs = main_input(batch)
    if inputs is None:
        return len(batch) if isinstance(batch, list) else 1
    return len(inputs) if inputs.is_floating_point() else inputs.numel()


def limit_prefetch(loader: Any, cleanup: ExitStack) -> None:
    """Until `cleanup` closes, keep a loader's workers from reading far ahead, as axolotl's do by 256 batches.

    A loader that reads beyond the rows assigned to this learner gets rows that do not count toward the run's progress.
    """
    loader = getattr(loader, "base_dataloader", loader)  # Accelerate's wrapper
    workers = getattr(loader, "num_workers", 0)
    if workers and loader.prefetch_factor > (limit := max(2, PREFETCHED_BATCHES // workers)):
        cleanup.callback(setattr, loader, "prefetch_factor", loader.prefetch_factor)
        loader.prefetch_factor = limit
