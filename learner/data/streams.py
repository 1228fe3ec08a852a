"""Describes a stream as a corpus of shards: `Shards` by its own, one from `datasets` by its files, any other as one.

The last two are identified by a checksum of their first rows. A stream that is random, or already split by site, has a
different checksum on each learner, so each gets all of its own.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import copy
from functools import partial
from itertools import chain, islice
from typing import Any

from torch.utils.data import DataLoader, get_worker_info

from ...common.data.corpus import MAX_SHARD_ROWS, MAX_SHARDS, PROBED_SHARDS, Corpus
from ...common.errors import SettingError
from ..checks.row_sample import row_checksum, row_fingerprint
from .loaders import copy_batch, count_rows, is_datasets_stream, may_reuse_buffers
from .reader import ShardReader, Source
from .shards import Shards

COMPARED_ROWS = 32
"""With 8, about one in twenty pairs of unseeded 80:20 mixtures would begin alike, and be taken for one stream."""
PROBE_TOLERANCE = 0.05
"""Fingerprints that are this close count as equal, which allows for rounding."""
_COUNTING_STAGES = ("Skip", "Take", "Step", "Repeat", "Cycling", "RandomlyCycling", "Horizontally")
"""The operations of `datasets` that would select other rows in each shard than in the whole stream. For example, the
validation rows that skip() holds out would be trained on, and a mixture would end with each shortest file."""
_SAME_SHARDS = (
    "give all learners the same shards in the same order, as with sorted(files), and seed any shuffling with the "
    "shard's index. If each site has its own data, pass --private-data to all. To switch the run to another corpus, "
    "pass join() a new DataOptions(hash=...)"
)


def read_epoch(reader: ShardReader[Any], loader: Any, *, reads_rows: bool) -> Iterator[Any]:
    """Yield the batches of an epoch: as many as the loader's length or, if it has none, the rest of the run's pass.

    If the reader `reads_rows`, the loader collates them. Otherwise, each of its items is a batch.
    """

    def rest_of_pass() -> Iterator[list[Any]]:
        first = reader.next_pass()
        while first is not None and (current := reader.next_pass()) is not None and current <= first:
            yield next(reader)

    length = len(loader) if count_rows([loader]) else None
    items = chain.from_iterable(rest_of_pass() if length is None else reader)
    yield from islice(DataLoader.__iter__(_with(loader, dataset=items)) if reads_rows else items, length)


def reads_rows(loader: Any) -> bool:
    """Whether the loader's rows are batched after the division, so that the end of a shard cuts no batch short."""
    return isinstance(loader, DataLoader) and not loader.num_workers


# --- Shards ----------------------------------------------------------------------------------------------------------
def source_of_shards(
    loader: Any, shards: Shards[Any], *, key: int, job_batches: int, trained_batches: int, max_readers: int
) -> Source[Any]:
    """Describe `shards`, which is `loader` or its dataset.

    Args:
        loader: What the script iterates over.
        shards: Its dataset.
        key: Identifies the corpus.
        job_batches: The batches that the run's first learners are going to read together.
        trained_batches: The batches that a checkpoint had trained on before the run.
        max_readers: The most shards that this process should read at a time.
    """
    batch_size = getattr(loader, "batch_size", None) or 1
    batch_rows = batch_size * shards.rows_per_item
    corpus = Corpus(key=key, shards=shards.count, item_rows=shards.rows_per_item)
    if shards.endless:  # without a run, they take turns, so a checkpoint has read an even part of each
        corpus = corpus.replace(
            shard_rows=min(math.ceil(job_batches / shards.count) * batch_rows, MAX_SHARD_ROWS),
            skipped_rows=math.ceil(trained_batches / shards.count) * batch_rows,
        )
    if not getattr(loader, "num_workers", 0):
        return Source(
            corpus=corpus,
            open_shard=lambda _, number: shards.open_shard(number % shards.count),
            items_per_batch=batch_size,
            reads_rows=reads_rows(loader),
        )

    def open_in_worker(_: Corpus, number: int) -> Iterator[Any]:
        only: Shards[Any] = Shards(1, partial(_open_one, shards.open_shard, number % shards.count))
        only.split = 0, 1
        return DataLoader.__iter__(_with(loader, dataset=only, num_workers=1))

    # Each worker reads a shard of its own, so that positions do not depend on the number of workers.
    readers = max(1, min(loader.num_workers, max_readers))
    return Source(
        corpus=corpus.replace(item_rows=batch_rows),
        open_shard=open_in_worker,
        readers=readers,
        cuts_batches=batch_size > 1,
    )


def _open_one(open_shard: Callable[[int], Iterable[Any]], index: int, _: int) -> Iterable[Any]:
    return open_shard(index)


def probe(shards: Shards[Any]) -> tuple[float, ...]:
    """Return fingerprints of the first items of a few shards, or nothing if those are not the same each time."""
    if shards.count == 1:
        return ()  # it has no order that could be wrong, and may be a generator that cannot be read twice
    indices = sorted({index * (shards.count - 1) // (PROBED_SHARDS - 1) for index in range(PROBED_SHARDS)})
    probes = []
    for index in indices:
        first, second = (row_fingerprint(list(islice(shards.open_shard(index), 1))) for _ in range(2))
        if first != second:
            return ()
        probes.append(first)
    return (float(shards.rows_per_item), *probes)  # items of different sizes cannot be compared


def check_same_shards(own: Corpus, runs: Corpus) -> None:
    """Raise SettingError if this learner's shards are not those of the run."""
    if own.shards != runs.shards:
        raise SettingError(f"this learner has {own.shards} shards, but the run has {runs.shards}; {_SAME_SHARDS}")
    if bool(own.shard_rows) != bool(runs.shard_rows):
        raise SettingError(
            f"this learner's Shards has endless={bool(own.shard_rows)}, unlike the run's; start a new run, in which "
            "all learners declare the same"
        )
    is_comparable = own.probes[:1] == runs.probes[:1]
    differing = sum(abs(one - other) > PROBE_TOLERANCE for one, other in zip(own.probes, runs.probes, strict=False))
    if is_comparable and differing > 1:  # a rare augmentation can hit the same item in both readings
        raise SettingError(
            "this learner's shards begin with other rows than the same shards of the run, so rows would be repeated "
            f"and missed; {_SAME_SHARDS}"
        )


# --- other streams ---------------------------------------------------------------------------------------------------
def source_of_files(loader: Any, files: int, *, learners: int, resumes: bool) -> Source[Any]:
    """Describe a `datasets` stream that has several `files`, for a run that has started with this many learners."""
    stages = list(_stages(loader.dataset))
    buffer_rows = max(getattr(stage, "buffer_size", 0) for stage in stages)
    first_file = iter(loader.dataset.shard(files, 0))
    checksums = [row_checksum(row) for row in islice(first_file, COMPARED_ROWS)]
    file_rows = len(checksums) + sum(1 for _ in islice(first_file, buffer_rows))

    # Files are grouped into shards that keep all workers busy, and that shuffle() mixes as widely as before.
    mixed_files = max(buffer_rows // max(1, file_rows), *(getattr(stage, "max_input_shards", 1) for stage in stages))
    shards = min(max(files // (mixed_files * max(1, loader.num_workers)), learners), files, MAX_SHARDS)
    spans_files = any(hasattr(stage, "ex_iterables") or getattr(stage, "batched", False) for stage in stages)
    changes_order = loader.num_workers > 1 or spans_files
    keeps_lone_order = changes_order and learners == 1
    # Only the script's own order tells what its checkpoint has trained on.
    needs_script_order = resumes and (changes_order or buffer_rows > 0)
    if keeps_lone_order or needs_script_order:
        shards = 1

    def open_shard(corpus: Corpus, number: int) -> Iterable[Any]:
        epoch, index = divmod(number, corpus.shards)
        part = loader.dataset.shard(corpus.shards, index)
        part.set_epoch(epoch)
        return iter(part) if reads_rows(loader) else DataLoader.__iter__(_with(loader, dataset=part))

    batch_size = loader.batch_size or 1
    corpus = Corpus(key=checksum_of((files, checksums)), shards=shards)
    if reads_rows(loader):
        return Source(corpus=corpus, open_shard=open_shard, items_per_batch=batch_size, reads_rows=True)
    return Source(
        corpus=corpus.replace(item_rows=batch_size), open_shard=open_shard, cuts_batches=shards > 1 and batch_size > 1
    )


def source_of_batches(loader: Any, prefetched: Sequence[Any]) -> Source[Any]:
    """Describe any stream as one shard. `prefetched` are the batches that a trainer has read, and will discard."""
    checksummed = _with(loader, collate_fn=_Checksums(loader.collate_fn, is_batched=bool(loader.batch_size)))

    def open_whole(epoch: int) -> Iterator[Any]:
        if hasattr(loader.dataset, "set_epoch"):
            loader.dataset.set_epoch(epoch)
        return DataLoader.__iter__(checksummed)

    # The checksums are of rows, so that they depend on neither the batch size nor the collator.
    first_pass = open_whole(0)
    needs_copies = may_reuse_buffers(loader)
    peeked = []
    checksums: list[int] = []
    for pair in islice(first_pass, COMPARED_ROWS * max(1, loader.num_workers)):
        peeked.append(copy_batch(pair) if needs_copies else pair)
        checksums += pair[0]
        if len(checksums) == COMPARED_ROWS:
            break
    # A stream such as a generator cannot start over, so no batch that it has yielded may be dropped.
    has_started_over = bool(prefetched and peeked) and row_checksum(prefetched[0]) == row_checksum(peeked[0][1])
    earlier = [] if has_started_over else [((), batch) for batch in prefetched]
    unread = {0: chain(earlier, peeked, first_pass)}

    def open_shard(_: Corpus, epoch: int) -> Iterator[Any]:
        pairs = unread.get(epoch) or open_whole(epoch)
        unread.clear()
        return (batch for _, batch in pairs)

    batch_size = loader.batch_size or 1
    # Workers take turns at the batches, so learners can skip each other's only if they have the same turns.
    turns = (loader.num_workers, batch_size) if loader.num_workers > 1 else ()
    return Source(corpus=Corpus(key=checksum_of((turns, checksums)), item_rows=batch_size), open_shard=open_shard)


def checksum_of(value: object) -> int:
    return zlib.crc32(repr(value).encode())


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


def count_files(loader: Any) -> int:
    """Return the number of parts of the loader's stream that can be opened on their own."""
    dataset = loader.dataset
    if not (is_datasets_stream(loader) and hasattr(dataset, "shard")) or getattr(dataset, "_distributed", None):
        return 1
    stages = list(_stages(dataset))
    counts_rows = any(type(stage).__name__.startswith(_COUNTING_STAGES) for stage in stages)
    uses_indices = any(getattr(stage, "with_indices", False) for stage in stages)
    is_divisible = bool(stages) and not (counts_rows or uses_indices)
    return max(1, int(dataset.num_shards)) if is_divisible else 1
