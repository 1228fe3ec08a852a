"""Shards, the dataset that a run can always divide."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import copy
from itertools import chain
from numbers import Integral
from typing import Any, TypeVar

from torch import distributed
from torch.utils.data import IterableDataset, get_worker_info
from torch.utils.data._utils import worker as torch_worker

from ...common.data.corpus import MAX_SHARDS
from ...common.errors import SettingError

T = TypeVar("T")
MIN_SHARDS_PER_RANK = 4
"""With fewer, ranks that train without a run all read every shard, and take turns at its items."""
_END: Any = object()


class Shards(IterableDataset[T]):
    """A dataset of `count` shards, of which the learners of a run together read each item once per pass.

    Use it in a DataLoader, with or without workers, or directly if its items are batches. Pass that to
    Session.steps(), or to a Hugging Face or Lightning Trainer. The run hands out the shards in order, to each loader
    worker of each data-parallel rank of each learner (arXiv 2604.21428, section 3). It remembers what was trained on,
    so a learner that joins or restarts needs no saved position, and repeats at most the last second of one that was
    killed. If there are too few shards, several readers open the same one, and skip each other's items.

    Without a run, an iteration is one pass, which the ranks and the loader workers divide among themselves.
    See docs/train/pretraining.md.

    Args:
        count: The number of shards, from 1 to 2^20, and the same on all learners. They may have any lengths.
        open_shard: Returns the items of a shard, given its index from 0 to `count - 1`. They must have the same order
            in every call and on every learner, so seed any shuffling with the index. It must not divide them by rank.
        endless: Whether the shards start over by themselves, as most pretraining loaders do. Each then gives its even
            part of the job, as if `count` ranks of DDP read one each. Otherwise, a shard is read to its end.
        rows_per_item: The rows in each item, if those are batches. Pass it if learners differ in that, so that one can
            continue another's shard.

    Raises:
        SettingError: An argument is invalid. Reading raises it if all shards are empty, or differ from the run's.

    Examples:
        ```python
        loader = DataLoader(Shards(len(files), lambda index: read_rows(files[index])), batch_size=8, num_workers=4)
        batches = Shards(16, lambda index: make_loader(rank=index, world_size=16), endless=True)
        ```
    """

    def __init__(
        self, count: int, open_shard: Callable[[int], Iterable[T]], *, endless: bool = False, rows_per_item: int = 1
    ) -> None:
        for name, value in ("count", count), ("rows_per_item", rows_per_item):
            if not (isinstance(value, Integral) and 1 <= value <= MAX_SHARDS):
                hint = "; check that the data is on this machine" if name == "count" and value == 0 else ""
                raise SettingError(f"the {name} of Shards must be a whole number from 1 to 2^20, not {value!r}{hint}")
        if not callable(open_shard):
            raise SettingError(f"open_shard must be a function of the shard's index, not a {type(open_shard).__name__}")
        self.count = int(count)
        self.open_shard = open_shard
        self.endless = endless
        self.rows_per_item = int(rows_per_item)
        self.split: tuple[int, int] | None = None
        """Without a run: this process's data-parallel rank and their number, if they are not torch.distributed's."""

    def __iter__(self) -> Iterator[T]:
        return self._get_iterator()

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"split": self.split or _default_split()}  # a spawned worker has no process group

    def _get_iterator(self) -> Iterator[T]:
        """Read one pass without a run. A run replaces this method, as it does a DataLoader's (see streams.py)."""
        rank, ranks = self.split or _default_split()
        worker = get_worker_info()
        has_own_shards = self.count >= MIN_SHARDS_PER_RANK * ranks
        indices = range(rank, self.count, ranks) if has_own_shards else range(self.count)
        if worker is not None:
            indices = indices[worker.id :: worker.num_workers]
        shards = map(self._read_whole, indices)
        items = _in_turns(list(shards)) if self.endless else chain.from_iterable(shards)
        return items if has_own_shards else (group[rank] for group in zip(*[items] * ranks, strict=False))

    def _read_whole(self, index: int) -> Iterator[T]:
        """Yield a shard's items. Libraries would divide them among the workers again, so they are shown only one."""
        worker = get_worker_info()
        if worker is None or worker.num_workers == 1:
            yield from self.open_shard(index)
            return
        only_worker = copy(worker)
        object.__setattr__(only_worker, "id", 0)
        object.__setattr__(only_worker, "num_workers", 1)

        def as_only_worker(function: Callable[..., Any], *arguments: Any) -> Any:
            vars(torch_worker)["_worker_info"] = only_worker
            try:
                return function(*arguments)
            finally:
                vars(torch_worker)["_worker_info"] = worker

        items = as_only_worker(lambda: iter(self.open_shard(index)))
        while (item := as_only_worker(next, items, _END)) is not _END:
            yield item


def _default_split() -> tuple[int, int]:
    # Accelerate divides a stream itself, and usually reads it on the first rank only.
    accelerate = getattr(sys.modules.get("accelerate.state"), "AcceleratorState", None)
    if getattr(accelerate, "_shared_state", None) or not (distributed.is_available() and distributed.is_initialized()):
        return 0, 1
    return distributed.get_rank(), distributed.get_world_size()


def _in_turns(iterators: Sequence[Iterator[T]]) -> Iterator[T]:
    while iterators:
        unfinished = []
        for iterator in iterators:
            if (item := next(iterator, _END)) is not _END:
                unfinished.append(iterator)
                yield item
        iterators = unfinished
