"""Inspects a script's data loader, reseeds it, and groups its batches into steps."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, MutableMapping
from contextlib import ExitStack
from copy import copy
from dataclasses import is_dataclass
from itertools import chain, count, islice
from types import SimpleNamespace
from typing import Any, TypeVar

import numpy as np
import torch
from torch import Tensor, distributed
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    default_collate,
)

from ...common.errors import SettingError
from .shards import Shards

T = TypeVar("T")
SEEDS = 2**32
MAX_INDICES = 5_000_000
"""The batches of larger epochs are not listed. An index takes about 40 bytes, and two epochs are kept."""
PREFETCHED_BATCHES = 8
"""Most batches that a loader's workers together may prefetch from a map-style dataset; at least two each."""
NO_BATCHES = "the loader has no batches; check the data's path, and that it holds at least one whole batch"


def check_passes(loader: Any, max_passes: object) -> None:
    if max_passes is not None and is_map_style(loader):
        raise SettingError("max_passes is for streams; give the passes over a map-style dataset as Job(epochs=...)")
    if max_passes is not None and not (isinstance(max_passes, int) and max_passes >= 1):
        raise SettingError(f"max_passes must be a whole number above 0, or None, not {max_passes!r}")


def read_epochs(loader: Iterable[T], max_passes: int | None) -> Iterator[Iterator[T]]:
    """Yield an iterator over each epoch of a loader, until one is empty, as the second of a generator is.

    A stream from `datasets` continues from the epoch that it has.
    """
    stream = loader.dataset if is_datasets_stream(loader) else None  # type: ignore[attr-defined]
    first_epoch = getattr(stream, "epoch", 0)
    for epoch in count() if max_passes is None else range(max_passes):
        for each in (stream, *samplers_of(loader)):
            if each is not None and hasattr(each, "set_epoch"):
                each.set_epoch(first_epoch + epoch)
        batches = iter(loader)
        first = list(islice(batches, 1))
        if not first:
            return
        yield chain(first, batches)


def group_steps(
    loader: Any, epochs: Iterable[Iterator[T]], size: Callable[[], int], *, spans_epochs: bool
) -> Iterator[list[T]]:
    """Yield lists of `size()` micro-batches. Unless a step `spans_epochs`, each epoch may end with a shorter one."""
    needs_copies = may_reuse_buffers(loader)
    for batches in [chain.from_iterable(epochs)] if spans_epochs else epochs:
        while True:
            count = size()
            micro_batches = []
            for number, batch in enumerate(islice(batches, count), 1):
                is_last = number == count  # nothing is read until the step has trained on it
                micro_batches.append(copy_batch(batch) if needs_copies and not is_last else batch)
            if not micro_batches:
                break
            yield micro_batches


def may_reuse_buffers(loader: Any) -> bool:
    """Whether reading a batch may overwrite the previous one. Workers and the default collator make new tensors."""
    base = unwrap(loader)
    return not (isinstance(base, DataLoader) and (base.num_workers or base.collate_fn is default_collate))


def copy_batch(batch: Any) -> Any:
    """Copy a batch's tensors and arrays, and its containers. Unlike deepcopy(), this copies only a view's own part."""
    if isinstance(batch, Tensor):
        is_pinned = not batch.is_nested and batch.layout is torch.strided and batch.is_pinned()
        return batch.clone().pin_memory() if is_pinned else batch.clone()
    if isinstance(batch, np.ndarray):
        return batch.copy()
    if isinstance(batch, tuple):
        items = map(copy_batch, batch)
        return batch._make(items) if hasattr(batch, "_make") else tuple(items)
    if type(batch) is list:
        return list(map(copy_batch, batch))
    if isinstance(batch, MutableMapping):
        copied = copy(batch)
        copied.update({key: copy_batch(value) for key, value in batch.items()})
        return copied
    if is_dataclass(batch) or isinstance(batch, SimpleNamespace):
        record = copy(batch)
        for name, value in getattr(batch, "__dict__", {}).items():
            object.__setattr__(record, name, copy_batch(value))
        return record
    return batch


def unwrap(loader: Any) -> Any:
    """Return the DataLoader inside a wrapper of Accelerate or Fabric, or else `loader` itself."""
    if type(loader).__name__ == "_FabricDataLoader":
        return loader._dataloader  # noqa: SLF001
    return getattr(loader, "base_dataloader", loader)


def copy_loader(loader: T) -> T:
    """Return a copy of a loader that reads the same dataset, and keeps doing so when the original is divided."""
    copied = object.__new__(type(loader))  # copy() would not preserve the class of Accelerate's loaders
    vars(copied).update(vars(loader))
    for name in ("base_dataloader", "_dataloader", "batch_sampler"):
        if hasattr(inner := vars(loader).get(name), "__dict__"):
            vars(copied)[name] = copy_loader(inner)
    if "_iterator" in vars(copied):  # persistent workers cannot serve two loaders
        vars(copied)["_iterator"] = None
    return copied


def is_dispatched(loader: Any) -> bool:
    """Whether the loader is Accelerate's, and the first rank reads the batches of all."""
    return type(loader).__name__ == "DataLoaderDispatcher"


def shards_of(loader: Any) -> Shards[Any] | None:
    dataset = loader if isinstance(loader, Shards) else getattr(unwrap(loader), "dataset", None)
    return dataset if isinstance(dataset, Shards) else None


def is_map_style(loader: Any) -> bool:
    return count_rows([loader]) is not None and not is_stream(loader)


def is_stream(loader: Any) -> bool:
    return isinstance(loader, IterableDataset) or isinstance(getattr(loader, "dataset", None), IterableDataset)


def can_share_stream(loader: Any) -> bool:
    """Whether the loader reads a stream in a fixed order, and does not restore a position of its own."""
    base = unwrap(loader)
    if isinstance(base, Shards):
        return True
    if not (isinstance(base, DataLoader) and isinstance(base.dataset, IterableDataset)):
        return False
    return not hasattr(base, "state_dict") and getattr(base, "in_order", True)


def can_share_rows(loader: Any) -> bool:
    """Whether the run can probably lease the rows of this loader, as far as that is known before joining."""
    if can_share_stream(loader):
        return True
    base = unwrap(loader)
    world_size = distributed.get_world_size() if distributed.is_initialized() else 1
    return bool(count_rows([loader])) and (plain_batch_sampler(loader, world_size) is not None or can_list(base))


def can_divide_rows(loader: Any) -> bool:
    """Whether the loader collates its batches from any rows, so that it can also make smaller ones."""
    base = unwrap(loader)
    if can_share_stream(loader):
        # With split_batches, Accelerate needs sizes that its ranks can divide.
        return bool(getattr(base, "batch_size", None)) and not getattr(loader, "split_batches", False)
    is_plain_loader = isinstance(base, DataLoader) and not hasattr(base, "state_dict")
    if not (is_plain_loader and getattr(base, "in_order", True) and count_rows([loader])) or is_dispatched(loader):
        return False
    groups_rows = any(hasattr(sampler, "repeat_count") for sampler in samplers_of(base))  # as for GRPO
    return type(row_batcher(base)) is BatchSampler and not groups_rows


def row_batcher(loader: Any) -> Any:
    """Return the batch sampler of a DataLoader, without the wrapper in which Accelerate splits it among the ranks."""
    outermost = loader.batch_sampler
    return outermost.batch_sampler if type(outermost).__name__ == "BatchSamplerShard" else outermost


def can_list(loader: Any) -> bool:
    """Whether a loader yields just its sampler's batches, in order, and an epoch of them fits in memory."""
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return False
    if hasattr(loader, "state_dict") or not getattr(loader, "in_order", True):
        return False
    try:
        indices = len(loader) * (getattr(loader.batch_sampler, "batch_size", None) or 1)
    except TypeError:  # the sampler has no length
        return False
    return max(indices, count_rows([loader]) or 0) <= MAX_INDICES


def reseed_workers(loader: Any, seed: int) -> None:
    """Add `seed` to the seed of a data loader's future workers, so that learners augment their rows differently."""
    if isinstance(of_workers := getattr(loader, "generator", None), torch.Generator):
        of_workers.manual_seed((of_workers.initial_seed() + seed) % SEEDS)


def reseed_order(loader: Any, seed: int) -> bool:
    """Add `seed` to the seeds of a loader whose rows the run does not lease. Return whether its order changes."""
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


def count_rows(loaders: Iterable[Any]) -> int | None:
    """Return the total length of the loaders' datasets, or None if any length is unknown."""
    try:
        return sum(len(loader.dataset) for loader in loaders) or None
    except (AttributeError, TypeError, NotImplementedError):  # a stream, or a loader without a dataset
        return None


def limit_prefetch(loader: Any, cleanup: ExitStack) -> None:
    """Until `cleanup` closes, keep a loader's workers from reading far ahead, as axolotl's do by 256 batches.

    A loader that reads beyond the rows leased to this learner gets rows that do not count toward the run's progress.
    """
    loader = unwrap(loader)
    workers = getattr(loader, "num_workers", 0)
    if workers and loader.prefetch_factor > (limit := max(2, PREFETCHED_BATCHES // workers)):
        cleanup.callback(setattr, loader, "prefetch_factor", loader.prefetch_factor)
        loader.prefetch_factor = limit
