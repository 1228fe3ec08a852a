"""Divides the batches of any sampler among the learners: packed, grouped by length, weighted, or the script's own.

All learners list an epoch's batches with the same seed. The run leases them positions, one for each row of the epoch,
and the learner with a batch's first position trains on the whole batch. For example, with 10 rows in 4 batches, the
batches start at the positions 0, 3, 5 and 8, whichever rows they contain. The holder of 4 to 9 gets the last two.
"""

from __future__ import annotations

import random
import zlib
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from copy import copy
from functools import lru_cache
from itertools import chain, islice, pairwise
from typing import Any

import numpy as np
import torch

from ..state.row_queue import Drawn
from ..state.work import AssignedWork
from .loaders import SEEDS, samplers_of

SEGMENTS = 16
"""An epoch is reordered in this many parts. Most batches then keep their neighbors, and two learners rarely coincide
for longer than one part. Rotating the epoch would be simpler, but at an unlucky distance, they would never part."""


class SharedBatches:
    """Replaces a loader's batch sampler, and yields those of its batches that the run has leased to this learner.

    One iteration is as long as one of the original, whose attributes remain accessible. Call count_trained() before
    each Session.step().

    Args:
        original: The loader's outermost sampler, which is already split among the learner's ranks. It has a length.
        work: The learner's leased positions.
        positions: The number of positions in an epoch.
        run_seed: Seeds the order that all learners share.

    Attributes:
        reorders_epochs: Whether each epoch after the first has its own order. Learners are often whole epochs apart, so
            with a sampler that does not shuffle, they would otherwise train on the same batch at the same time. Set it
            before iterating, to the same value on all learners.
    """

    def __init__(self, original: Any, work: AssignedWork, positions: int, run_seed: int) -> None:
        self._original = original
        self._work = work
        self._positions = positions
        self._run_seed = run_seed
        self.reorders_epochs = False
        self._length = len(original)
        self._chain = [original, *samplers_of(original)]
        self._block = max(getattr(each, "repeat_count", 1) for each in self._chain)
        """Consecutive batches that must stay together. GRPO generates once for each such block of TRL's sampler."""
        self._batches = lru_cache(maxsize=2)(self._list)  # around the end of an epoch, a lease can span two
        self._rows = lru_cache(maxsize=2)(lambda epoch: list(chain.from_iterable(self._batches(epoch))))
        self._pending: deque[int] = deque()
        """The number of positions in each batch that the loader has read, but no step has trained on."""
        self._trained_batches = 0
        self._filler_blocks = 0
        self._epoch = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._original, name)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the original sampler instead, because a copy cannot share the leased positions."""
        return copy, (self._original,)

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Any]:
        return islice(self._leased_batches(), self._length)

    def set_epoch(self, epoch: int) -> None:
        """Do nothing, because the leased positions determine the epoch."""

    def checksum(self) -> int | None:
        """Return a checksum of the first epoch, or None if the sampler does not give the same batches twice."""
        first, second = (zlib.crc32(repr(each).encode()) for each in (self._batches(0), self._list(0)))
        return first if first == second and len(self._batches(0)) >= self._block else None

    def count_trained(self, batches: int) -> None:
        """Record that the current optimizer step has trained on this many of the loader's batches."""
        self._trained_batches += batches
        if self._pending:  # otherwise, the trainer reads another loader, and the session estimates the step's rows
            self._work.add_step_rows(sum(self._pending.popleft() for _ in range(min(batches, len(self._pending)))))

    @property
    def is_between_blocks(self) -> bool:
        """Whether the trainer may end its epoch now, without cutting a block of batches."""
        return self._trained_batches % self._block == 0

    def draw_batch(self, drawn: Drawn, rows: int) -> tuple[list[Any], int]:
        """Draw the sampler's next `rows` indices, regardless of its batches. Return them, and the positions drawn."""
        indices: list[Any] = []
        count = 0
        while (position := self._work.next_position(drawn)) is not None:
            self._epoch, index = divmod(position, self._positions)
            starting = self._items_at(self._rows(self._epoch), index, block=1)
            if len(indices) >= rows and starting:
                break
            self._work.draw(drawn)
            indices += starting
            count += 1
        while len(indices) < rows:
            indices += self._filler_block()[0][: rows - len(indices)]
        return indices, count

    def _leased_batches(self) -> Iterator[Any]:
        drawn = self._work.new_iteration(follows_epoch=False)
        pending = deque[int]()
        while True:
            batches, positions = self._draw(drawn)
            for index, batch in enumerate(batches):
                self._pending = pending  # as in the queue, the steps train on the iterator that was read last
                pending.append((index + 1) * positions // len(batches) - index * positions // len(batches))
                yield batch

    def _draw(self, drawn: Drawn) -> tuple[list[Any], int]:
        """Draw positions up to the start of the second block. Return the first block, and the number of positions."""
        batches: list[Any] = []
        count = 0
        while (position := self._work.next_position(drawn)) is not None:
            starting = self._starting_at(position)
            if batches and starting:
                break
            self._work.draw(drawn)
            batches = batches or starting
            count = count + 1
        return batches or self._filler_block(), count

    def _starting_at(self, position: int) -> list[Any]:
        """Return the batches of the blocks that start at a position: usually none, and several if rows are repeated."""
        self._epoch, index = divmod(position, self._positions)
        return self._items_at(self._batches(self._epoch), index, self._block)

    def _items_at(self, items: list[Any], index: int, block: int) -> list[Any]:
        """Spread an epoch's `items` evenly over its positions, in blocks, and return those that start at `index`."""
        blocks = len(items) // block
        first = max(0, (index - 1) * blocks // self._positions + 1)
        stop = blocks if index == self._positions - 1 else index * blocks // self._positions + 1
        return items[first * block : stop * block]

    def _filler_block(self) -> list[Any]:
        """Return a random block for a learner without positions, so that it never waits. Its ranks pick the same."""
        self._filler_blocks += 1
        batches = self._batches(self._epoch)
        generator = random.Random(f"{self._work.row_queue.trained} {self._filler_blocks}")
        start = generator.randrange(len(batches) // self._block) * self._block
        return batches[start : start + self._block]

    def _list(self, epoch: int) -> list[Any]:
        with _seeded(self._chain, zlib.crc32(f"{self._run_seed} {epoch}".encode())):
            for sampler in self._chain:
                if hasattr(sampler, "set_epoch"):
                    sampler.set_epoch(epoch)
            # A sampler may refill one list for each batch. With packing, the number of batches varies by epoch.
            batches = list(map(copy, islice(self._original, 2 * self._length)))
        is_endless = len(batches) == 2 * self._length
        if is_endless:
            batches = batches[: self._length]
        blocks = len(batches) // self._block
        starts = [blocks * index // SEGMENTS * self._block for index in range(SEGMENTS + 1)]
        segments = [batches[start:stop] for start, stop in pairwise(starts)]
        if self.reorders_epochs and epoch:
            random.Random(f"{self._run_seed} {epoch}").shuffle(segments)
        return [batch for segment in segments for batch in segment]


@contextmanager
def _seeded(samplers: list[Any], seed: int) -> Iterator[None]:
    """Temporarily seed the global random generators, and replace those that the samplers hold with seeded ones."""
    replacements = {
        torch.Generator: torch.Generator().manual_seed(seed),
        random.Random: random.Random(seed),
        np.random.RandomState: np.random.RandomState(seed),
        np.random.Generator: np.random.default_rng(seed),
    }
    with ExitStack() as restore:
        restore.callback(random.setstate, random.getstate())
        restore.callback(np.random.set_state, np.random.get_state())  # noqa: NPY002 - the generator that scripts use
        restore.callback(torch.set_rng_state, torch.get_rng_state())
        other_seed = (seed + 1) % SEEDS
        random.seed(other_seed)
        np.random.seed(other_seed)  # noqa: NPY002
        torch.default_generator.manual_seed(other_seed)
        for sampler in samplers:
            for name, value in list(getattr(sampler, "__dict__", {}).items()):
                may_be_shuffled_in_place = type(value) in (list, np.ndarray)
                if may_be_shuffled_in_place or type(value) in replacements:
                    restore.callback(vars(sampler).update, {name: value})
                    vars(sampler)[name] = copy(value) if may_be_shuffled_in_place else replacements[type(value)]
        yield
