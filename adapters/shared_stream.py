"""Divides a Trainer's stream among the learners: by its files if it is from `datasets`, and otherwise by skipping.

A checksum of its first rows identifies a stream. One that is random, or already split by site, has a different checksum
on each learner, so each gets all of its own.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from copy import copy
from itertools import chain, islice
from typing import Any

from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from ..common.data_shards import MAX_SHARDS
from ..learner.checks.row_sample import row_checksum
from ..learner.session import Session
from .batches import count_rows, is_datasets_stream

COMPARED_ROWS = 8
_COUNTING_STAGES = ("Skip", "Take", "Step", "Repeat", "Cycling", "RandomlyCycling", "Horizontally")
"""The operations of `datasets` that would select other rows in each shard than in the whole stream. For example, the
validation rows that skip() holds out would be trained on, and a mixture would end with each shortest file."""


def can_share_stream(loader: Any) -> bool:
    """Whether the loader reads a stream in a fixed order, and does not restore a position of its own."""
    base = getattr(loader, "base_dataloader", loader)  # Accelerate's wrapper
    if not (isinstance(base, DataLoader) and isinstance(base.dataset, IterableDataset)):
        return False
    return not hasattr(base, "state_dict") and getattr(base, "in_order", True)


def share_stream(
    session: Session,
    loader: Any,
    cleanup: ExitStack,
    *,
    accumulation: int,
    max_passes: int | None,
    prefetched: Sequence[Any],
) -> None:
    """Until `cleanup` closes, make `loader` yield only this learner's part of its stream. All ranks must call it.

    Args:
        session: The learner's session.
        loader: A loader that can_share_stream() accepts.
        cleanup: Restores the loader.
        accumulation: The micro-batches in a step of the script.
        max_passes: The script's limit on its passes over the stream, if it has one.
        prefetched: The batches that the trainer has already read from the loader, and is about to discard.
    """
    base = getattr(loader, "base_dataloader", loader)
    learners = session.adapter.initial_learners()
    is_dispatched = type(loader).__name__ == "DataLoaderDispatcher"  # the first rank reads for all
    if is_dispatched and session.adapter.rank > 0:
        return
    reads_for_all = is_dispatched or session.adapter.world_size == 1
    batches_per_step = accumulation * (session.data_world_size if is_dispatched and not loader.split_batches else 1)
    stream = _SharedStream(
        session, copy(base), learners, batches_per_step, max_passes, reads_for_all=reads_for_all, prefetched=prefetched
    )
    # DataLoader forbids ordinary assignments. A subclass's own __iter__() still gets to process the batches.
    cleanup.callback(vars(base).update, persistent_workers=base.persistent_workers)
    cleanup.callback(vars(base).pop, "_get_iterator")
    vars(base).update(_get_iterator=stream.epoch, persistent_workers=False, _iterator=None)


class _SharedStream:
    """Reads the assigned part of a loader's stream. Unless this rank `reads_for_all`, each rank has its own stream."""

    def __init__(
        self,
        session: Session,
        loader: Any,
        learners: int,
        batches_per_step: int,
        max_passes: int | None,
        *,
        reads_for_all: bool,
        prefetched: Sequence[Any],
    ) -> None:
        self._loader = loader
        self._length = len(loader) if count_rows([loader]) else None
        self._checksummed = _with(loader, collate_fn=_Checksums(loader.collate_fn, is_batched=bool(loader.batch_size)))
        self._peeked: Iterator[Any] | None = None
        self._files = _count_files(loader) if reads_for_all else 1
        # Without workers, rows are batched after the division, so that the end of a file does not cut a batch short.
        self._reads_rows = self._files > 1 and not loader.num_workers

        batch_size = loader.batch_size or 1
        resumes = session.progress.start_fraction > 0
        shards = _count_shards(loader, learners, resumes=resumes) if self._files > 1 else 1
        # Workers take turns at the batches, so learners can skip each other's only if they have the same turns.
        turns = (loader.num_workers, batch_size) if self._files == 1 and loader.num_workers > 1 else ()
        identity: object = self._files, turns, self._first_rows(prefetched)
        if not reads_for_all:
            identity = session.adapter.gather(identity)
        self._cursor = session.adapter.shard_cursor(shards, self._open, 1 if self._reads_rows else batch_size)
        self._reader = session.adapter.read_shards(
            self._cursor,
            checksum=zlib.crc32(repr(identity).encode()),
            ranks="first" if reads_for_all else "same",
            batches_per_step=batches_per_step * (batch_size if self._reads_rows else 1),
            max_passes=max_passes,
        )

    def epoch(self) -> Iterator[Any]:
        """Yield the batches of an epoch: the loader's length or, if it has none, the rest of the run's pass."""
        items = self._rest_of_pass() if self._length is None else self._reader
        batches = DataLoader.__iter__(_with(self._loader, dataset=items)) if self._reads_rows else items
        yield from islice(batches, self._length)

    def _rest_of_pass(self) -> Iterator[Any]:
        first = self._reader.next_pass()
        while first is not None and (current := self._reader.next_pass()) is not None and current <= first:
            yield next(self._reader)

    def _first_rows(self, prefetched: Sequence[Any]) -> list[int]:
        """Return the checksums of the stream's first rows, which depend on neither the batch size nor the collator."""
        if self._files > 1:
            return [row_checksum(row) for row in islice(self._loader.dataset.shard(self._files, 0), COMPARED_ROWS)]
        batches = self._open_whole(0)
        peeked = []
        checksums: list[int] = []
        for pair in islice(batches, COMPARED_ROWS * max(1, self._loader.num_workers)):
            peeked.append(pair)
            checksums += pair[0]
            if len(checksums) == COMPARED_ROWS:
                break
        # A stream such as a generator cannot start over, so no batch that it has yielded may be dropped.
        has_started_over = bool(prefetched and peeked) and row_checksum(prefetched[0]) == row_checksum(peeked[0][1])
        earlier = [] if has_started_over else [((), batch) for batch in prefetched]
        self._peeked = chain(earlier, peeked, batches)
        return checksums

    def _open(self, shard: int, epoch: int) -> Iterable[Any]:
        if self._files == 1:
            peeked, self._peeked = self._peeked, None
            return (batch for _, batch in (self._open_whole(epoch) if epoch or peeked is None else peeked))
        part: Any = self._loader.dataset.shard(self._cursor.shards, shard)
        part.set_epoch(epoch)
        return iter(part) if self._reads_rows else DataLoader.__iter__(_with(self._loader, dataset=part))

    def _open_whole(self, epoch: int) -> Iterator[Any]:
        if hasattr(self._loader.dataset, "set_epoch"):
            self._loader.dataset.set_epoch(epoch)
        return DataLoader.__iter__(self._checksummed)


class _Checksums:
    """Wraps a collator, and returns each batch with the checksums of those of its rows that are the stream's first."""

    def __init__(self, collate: Callable[[Any], Any], *, is_batched: bool) -> None:
        self._collate = collate
        self._is_batched = is_batched
        self._missing = COMPARED_ROWS

    def __call__(self, data: Any) -> tuple[list[int], Any]:
        worker = get_worker_info()
        rows = data if self._is_batched else [data]
        checksums = [row_checksum(row) for row in rows[: self._missing]] if worker is None or worker.id == 0 else []
        self._missing -= len(checksums)
        return checksums, self._collate(data)


def _with(loader: Any, **changes: Any) -> Any:
    """Return a copy of a DataLoader with other attributes, and without its workers."""
    changed = copy(loader)
    vars(changed).update(changes, _iterator=None)
    return changed


def _stages(owner: Any) -> Iterator[Any]:
    """Yield the operations and sources of a `datasets` stream. The library has no public way to list them."""
    inputs = [getattr(owner, name, None) for name in ("_ex_iterable", "ex_iterable")]
    for stage in (*inputs, *getattr(owner, "ex_iterables", ())):
        if stage is not None:
            yield stage
            yield from _stages(stage)


def _count_files(loader: Any) -> int:
    """Return the number of parts of the loader's stream that can be opened on their own."""
    dataset = loader.dataset
    if not (is_datasets_stream(loader) and hasattr(dataset, "shard")) or getattr(dataset, "_distributed", None):
        return 1
    stages = list(_stages(dataset))
    counts_rows = any(type(stage).__name__.startswith(_COUNTING_STAGES) for stage in stages)
    uses_indices = any(getattr(stage, "with_indices", False) for stage in stages)
    is_divisible = bool(stages) and not (counts_rows or uses_indices)
    return max(1, int(dataset.num_shards)) if is_divisible else 1


def _count_shards(loader: Any, learners: int, *, resumes: bool) -> int:
    """Group a stream's files into shards that keep all workers busy, and that shuffle() mixes as widely as before."""
    stages = list(_stages(loader.dataset))
    spans_files = any(hasattr(stage, "ex_iterables") or getattr(stage, "batched", False) for stage in stages)
    changes_order = loader.num_workers > 1 or spans_files
    if changes_order and learners == 1:
        return 1  # a lone learner keeps the order of its script
    is_shuffled = any(hasattr(stage, "buffer_size") for stage in stages)
    if resumes and (changes_order or is_shuffled):
        return 1  # only the script's own order tells what its checkpoint has trained on
    files: int = loader.dataset.num_shards
    mixed_files = max(getattr(stage, "max_input_shards", 1) for stage in stages)
    open_files: int = mixed_files * max(1, loader.num_workers)
    return min(max(files // open_files, learners), files, MAX_SHARDS)
