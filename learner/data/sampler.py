"""The sampler with which the learners of a run visit each row once per epoch (docs/train/run-length.md)."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Mapping
from functools import lru_cache, partial
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch.utils.data import Sampler

from ..state.row_queue import Drawn
from ..state.work import AssignedWork


class RunSampler(Sampler[int]):
    """Yields the row indices that the run has leased to this learner. Created by Session.sampler().

    One iteration is as long as an epoch of the script when it runs alone, so that a loader keeps its length. The run
    usually ends in the middle of one.

    Args:
        rows: The length of the dataset.
        work: The learner's leased positions, or None to shuffle independently of the other learners.
        run_seed: Seeds the order that all learners share.
        own_seed: Seeds the order that this learner uses while it has no leased rows.
        rank: This process gets every `world_size`-th of the learner's rows, from this one on.
        world_size: The number of processes that split the learner's rows.

    Attributes:
        is_shared: Whether the run leases the rows.
    """

    def __init__(
        self, rows: int, work: AssignedWork | None, *, run_seed: int, own_seed: int, rank: int, world_size: int
    ) -> None:
        self.is_shared = work is not None
        self._rows = rows
        self._work = work
        self._rank = rank
        self._world_size = world_size
        # Around the end of an epoch, a lease can span two epochs.
        self._order = lru_cache(maxsize=2)(partial(_permutation, rows, run_seed))
        self._own_order = lru_cache(maxsize=1)(partial(_permutation, rows, own_seed))
        self._own_position = 0
        self._first = 0
        """The number of the epoch's rows that the next iteration leaves out, because a restored one had read them."""
        self._yielded = 0
        self._is_exhausted = False
        self._seeds: dict[str, Any] = {"run_seed": run_seed, "own_seed": own_seed}

    def __len__(self) -> int:
        return math.ceil(self._rows / self._world_size)

    def __iter__(self) -> Iterator[int]:
        drawn = deque() if self._work is None else self._work.new_iteration(follows_epoch=self._is_exhausted)
        self._is_exhausted = False
        self._yielded = self._first
        self._first = 0
        for first in range(self._yielded, self._rows, self._world_size):
            group = [self._draw(drawn) for _ in range(min(self._world_size, self._rows - first))]
            self._yielded = first + len(group)
            yield group[self._rank % len(group)]  # like DistributedSampler, repeat rows to fill the last group
        self._is_exhausted = True

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle this sampler as one that shuffles independently, because a copy cannot share the lease."""
        return partial(RunSampler, **self._seeds, rank=self._rank, world_size=self._world_size), (self._rows, None)

    def set_epoch(self, epoch: int) -> None:
        """Do nothing, because each iteration has a new order. For scripts that were written for DistributedSampler."""

    def state_dict(self) -> dict[str, int]:
        """Return the position, for a loader that saves its own. It would otherwise skip leased rows to restore it."""
        return {"position": self._own_position, "yielded": self._yielded}

    def load_state_dict(self, state_dict: Mapping[str, int]) -> None:
        """Continue from a state_dict(). This has no effect on rows that the run leases, because it remembers those."""
        if not self.is_shared:
            self._own_position = state_dict["position"]
            self._first = state_dict["yielded"] % self._rows

    def draw_batch(self, drawn: Drawn, rows: int, shard: tuple[int, int] | None = None) -> tuple[list[int], int]:
        """Draw `rows` for each rank. Return those of this rank, and the number of positions drawn.

        `shard` is (rank, world size) if a wrapper of this sampler splits its rows among the ranks, as Accelerate does.
        """
        rank, world_size = shard or (self._rank, self._world_size)
        indices = [self._draw(drawn) for _ in range(rows * world_size)]
        return indices[rank::world_size], len(indices)

    def _draw(self, drawn: Drawn) -> int:
        position = None if self._work is None else self._work.draw(drawn)
        if position is None:
            epoch, index = divmod(self._own_position, self._rows)
            self._own_position += 1
            return int(self._own_order(epoch)[index])
        epoch, index = divmod(position, self._rows)
        return int(self._order(epoch)[index])


def _permutation(rows: int, seed: int, epoch: int) -> NDArray[np.integer]:
    # Unlike NumPy's newer generators, RandomState is guaranteed to give the same result in every release.
    return np.random.RandomState([*divmod(seed, 2**32), *divmod(epoch, 2**32)]).permutation(rows)
