"""Two learners divide the batches of a script's own sampler."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable, Iterator
from copy import deepcopy
from typing import Any

import numpy as np
import pytest
import torch
from decoupled_diloco.common.data.corpus import Corpus, Lease
from decoupled_diloco.common.data.job import Job
from decoupled_diloco.common.data.plan import JobShare, JobState, RowLimit, SharedJob
from decoupled_diloco.common.data.ranges import Range
from decoupled_diloco.learner.data.batch_sampler import SharedBatches
from decoupled_diloco.learner.state.work import AssignedWork, AssignmentSnapshot
from torch.utils.data import BatchSampler, RandomSampler, SubsetRandomSampler

ROWS = 50


class Packs:
    """Batches of random sizes from a private generator, so their number varies. Each is repeated, as for GRPO."""

    def __init__(self, repeat_count: int = 1) -> None:
        self.rng, self.repeat_count = np.random.default_rng(), repeat_count
        self.rows = list(range(ROWS))

    def __len__(self) -> int:
        return 14 * self.repeat_count

    def __iter__(self) -> Iterator[list[int]]:
        self.rng.shuffle(self.rows)
        rows = iter(self.rows)
        while batch := list(itertools.islice(rows, random.randint(2, 5))):
            yield from [batch] * self.repeat_count


class Endless(Packs):
    def __len__(self) -> int:
        return ROWS

    def __iter__(self) -> Iterator[list[int]]:
        return ([row] for row in itertools.cycle(range(ROWS)))


class OnePerDataset:
    """Like the samplers of sentence-transformers, it keeps a list of others, which have their own generators."""

    def __init__(self) -> None:
        parts = (SubsetRandomSampler(rows, torch.Generator()) for rows in (range(30), range(30, ROWS)))
        self.batch_samplers = [BatchSampler(part, 4, drop_last=False) for part in parts]

    def __len__(self) -> int:
        return sum(map(len, self.batch_samplers))

    def __iter__(self) -> Iterator[list[int]]:
        return itertools.chain(*self.batch_samplers)


def train(sampler: Any, ranges: tuple[Range, ...]) -> list[list[int]]:
    """Return the batches that a learner trains on until it has completed its positions."""
    work, batches = AssignedWork(), []
    work.declare(Job(steps=26, epochs=2, dataset_size=ROWS))
    lease = Lease(Corpus(key=-1, shard_rows=ROWS, is_map_style=True), (ranges,), is_last=True)
    work.assign(
        AssignmentSnapshot(
            SharedJob.of(work.job, "batch", RowLimit()), JobState(0, 2, 1), JobShare(2, 0.5, 0, 13), lease
        )
    )
    shared = SharedBatches(sampler, work, ROWS, run_seed=0)
    assert shared.checksum() is not None
    shared.reorders_epochs = True
    while not work.is_exhausted:
        for batch, _ in itertools.pairwise(itertools.chain(shared, [[]])):  # reads one batch ahead
            batches.append(batch)
            shared.count_trained(1)
            work.count_step()
            if work.is_exhausted:
                break
    assert (work.row_queue.trained, work.is_miscounted) == (ranges, False)
    return batches


@pytest.mark.parametrize("cut", [1, 23, 50, 61])
@pytest.mark.parametrize(
    ("sampler", "visits"),
    [
        (lambda: BatchSampler(RandomSampler(range(ROWS)), 4, drop_last=False), 1),
        (lambda: BatchSampler(RandomSampler(range(ROWS), num_samples=3 * ROWS), 1, drop_last=False), 3),
        (Packs, 1),
        (lambda: Packs(repeat_count=6), 6),
        (Endless, 1),
        (OnePerDataset, 1),
    ],
    ids=["shuffled", "more batches than rows", "packed", "in blocks", "endless", "several datasets"],
)
def test_each_batch_is_trained_once_wherever_the_assignments_end(
    sampler: Callable[[], Any], visits: int, cut: int
) -> None:
    batches = train(sampler(), ((0, cut), (80, 100))) + train(sampler(), ((cut, 80),))
    assert sorted(row for batch in batches for row in batch) == sorted(2 * visits * list(range(ROWS)))


def test_learners_in_different_epochs_get_mostly_different_batches_without_shuffling() -> None:
    sampler = BatchSampler(range(ROWS), 2, drop_last=False)
    first = train(sampler, ((0, ROWS),))
    second = train(sampler, ((ROWS, 2 * ROWS),))
    assert first == list(sampler)
    for distance in range(len(first)):
        shifted = first[distance:] + first[:distance]
        assert sum(one == other for one, other in zip(shifted, second, strict=True)) <= len(first) / 4


def test_blocks_stay_whole() -> None:
    batches = train(Packs(repeat_count=6), ((7, 31), (45, 99)))
    assert {len(list(block)) for _, block in itertools.groupby(batches)} == {6}


def test_an_order_that_cannot_be_repeated_is_detected_and_the_generators_are_restored() -> None:
    class Unrepeatable(Packs):
        def __iter__(self) -> Iterator[list[int]]:
            return iter([[random.SystemRandom().getrandbits(64)], *super().__iter__()])

    sampler = Unrepeatable()

    def states() -> object:
        return random.getstate(), torch.get_rng_state().tolist(), sampler.rng.bit_generator.state

    before, shared = states(), SharedBatches(sampler, AssignedWork(), ROWS, run_seed=0)
    assert shared.checksum() is None
    assert states() == before
    assert isinstance(deepcopy(shared), Unrepeatable)
