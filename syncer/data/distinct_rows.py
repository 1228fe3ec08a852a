"""Estimates the share of distinct rows among those that the run has trained on, and judges it. No I/O.

Each process reports the smallest hashes of its rows, with their counts. The run's smallest hashes are then a random
sample of its distinct rows, and their counts are exact. For example, if two learners train on the same rows, each
sampled hash has the count 2, and the share is 256 / 512.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from math import sqrt
from statistics import median
from typing import NamedTuple

from ...common.net.messages import COUNTED_HASHES, MAX_HASH, LoaderKind, Who
from ...common.schema import Record

MAX_ENTRIES = 4096
"""Limit on the counts of all processes together, which every log entry holds. Beyond it, fewer hashes are sampled."""
COUNT_CAP = 8
"""A row counts at most this many times as often as the median row, so that one very common row cannot matter."""
MIN_ROWS = 128
TOLERANCE = 0.1
"""The run warns once it has counted MIN_ROWS, if the share is this fraction below the expected one."""
LASTING_TOLERANCE = 0.3
"""A larger shortfall stays in the summary even if later passes excuse the figure, unless most rows end up distinct."""
_REMEDIES: dict[LoaderKind, str] = {
    "table": (
        "give the Job its dataset_size and batch_size, and all learners the same rows in the same order, sampler seed "
        "and batch settings. Rows also repeat during a long outage, or while the run is below its quorum"
    ),
    "shards": (
        "if a shard starts over by itself, pass endless=True to Shards. Make open_shard(i) return different rows for "
        "each i, and list the files in the same sorted order everywhere. Ignore this if the data has duplicates"
    ),
    "endless": "make open_shard(i) return different rows for each i, and the same ones on all learners",
    "stream": (
        "seed every shuffle and mixture equally on all learners, as in interleave_datasets(seed=0), or read the data "
        "through decoupled_diloco.Shards"
    ),
    "undivided": (
        "the run cannot divide this loader, so read the data through decoupled_diloco.Shards in a plain DataLoader "
        "(see `diloco docs pretraining`). Do not wrap it, as with tqdm, and leave share_rows on. In Lightning, use "
        "one loader without limit_train_batches or reloads"
    ),
    "own": (
        "seed the sampling with session.data_seed, which differs for each learner and restart, or pass a loader to "
        "session.steps()"
    ),
}


class _Sample(Record, frozen=True, kw_only=True):
    who: Who
    loader_kind: LoaderKind
    counts: dict[int, int]


class SavedSamples(Record, frozen=True, kw_only=True):
    max_hash: int = MAX_HASH
    samples: tuple[_Sample, ...] = ()


class Estimate(NamedTuple):
    """The run's share of distinct rows, and what is needed to judge it."""

    share: float
    """An upper bound, because augmentation or packing can make a repeated row look new."""
    share_alone: float
    """The lowest share that the script's own repeats explain."""
    rows: int
    """The number of rows behind the estimate."""
    loader_kind: LoaderKind

    def warning(self, planned_share: float, tolerance: float = TOLERANCE) -> str:
        """Return a warning if neither the script nor the planned passes explain the repeats; otherwise ''."""
        expected = min(planned_share, self.share_alone)
        if self.rows < MIN_ROWS or self.share >= (1 - tolerance) * expected:
            return ""
        return (
            f"at most {self.share:.0%} of the rows that were trained on are distinct, where about {expected:.0%} "
            f"were expected, so work is duplicated; {_REMEDIES[self.loader_kind]}"
        )


class DistinctRows:
    """Merges the samples of all processes that have trained in the run, including those that have left."""

    def __init__(self) -> None:
        self._samples: dict[Who, _Sample] = {}
        self._limit = MAX_HASH
        """The largest hash whose counts are complete. It never rises."""
        self._estimate: Estimate | None = None
        self._has_changed = False

    def record(self, who: Who, loader_kind: LoaderKind, counts: Iterable[tuple[int, int]]) -> None:
        """Store a process's counts since its start, in place of its earlier ones."""
        self._samples[who] = _Sample(who=who, loader_kind=loader_kind, counts=dict(counts))
        self._has_changed = True

    def estimate(self) -> Estimate | None:
        """Return the current estimate, or None if no rows were visible."""
        self._refresh()
        return self._estimate

    def to_record(self) -> SavedSamples:
        self._refresh()
        return SavedSamples(max_hash=self._limit, samples=tuple(self._samples.values()))

    def restore(self, saved: SavedSamples) -> None:
        self._limit = saved.max_hash
        self._samples = {sample.who: sample for sample in saved.samples}
        self._has_changed = True

    def _refresh(self) -> None:
        if self._has_changed:
            self._has_changed = False
            self._prune()
            self._estimate = _estimate(list(self._samples.values())) if self._samples else None

    def _prune(self) -> None:
        """Keep only the smallest hashes, and the processes that have any of them."""
        holders = Counter(row for sample in self._samples.values() for row in sample.counts if row <= self._limit)
        entries = 0
        for index, row in enumerate(sorted(holders)):
            entries += holders[row]
            if index == COUNTED_HASHES or entries > MAX_ENTRIES:
                self._limit = row - 1
                break
        for who, sample in list(self._samples.items()):
            if kept := {row: count for row, count in sample.counts.items() if row <= self._limit}:
                self._samples[who] = sample.replace(counts=kept)
            else:
                del self._samples[who]


def _estimate(samples: list[_Sample]) -> Estimate:
    totals = Counter[int]()
    for sample in samples:
        totals.update(sample.counts)
    cap = COUNT_CAP * median(totals.values())
    rows = sum(min(count, cap) for count in totals.values())
    largest = max(samples, key=lambda sample: len(sample.counts))
    return Estimate(
        share=len(totals) / rows,
        share_alone=_share_alone(samples, cap),
        rows=round(rows),
        loader_kind=largest.loader_kind,
    )


def _share_alone(samples: list[_Sample], cap: float) -> float:
    """Return a low estimate of the share that one process would have reached on as many rows.

    A script may repeat rows on purpose, as GRPO and weighted samplers do. If it draws them at random, the share of
    repeats grows at most in proportion to the rows drawn. So if each of 4 processes repeats 5% of its own rows, one
    process that did all the work would repeat up to 20%.
    """
    sizes = []
    repeats = 0.0
    for sample in samples:
        size = sum(min(count, cap) for count in sample.counts.values())
        sizes.append(size)
        if sample.loader_kind != "shards":  # a shard that repeats itself is probably endless, and not declared so
            repeats += size - len(sample.counts)
    rows = sum(sizes)
    processes = rows**2 / sum(size**2 for size in sizes)  # those with few rows count less
    # With many processes, the sample holds few of their own repeats. Allow for two standard deviations of chance.
    if any(sample.loader_kind != "shards" for sample in samples):
        repeats = (sqrt(repeats) + 1) ** 2
    return max(0.0, 1 - processes * repeats / rows)
