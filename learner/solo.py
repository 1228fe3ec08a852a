"""The session that join(optional=True) returns when there is no run, so that one script serves both uses."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from contextlib import contextmanager
from itertools import count, islice
from typing import Any, TypeVar

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook
from typing_extensions import Self

from ..common.config import RunSettings
from ..common.errors import FINISHED_CHECKPOINT, SettingError
from ..common.log import get_logger
from .local_state import STATE_KEYS
from .mesh.topology import DataSplit
from .model.optimizer_groups import Optimizers, as_list
from .sampler import RunSampler
from .shard_cursor import ALL_EMPTY, ShardCursor, check_shards
from .state.timing import Progress

log = get_logger("learner")

T = TypeVar("T")
MIN_SHARDS_PER_RANK = 4
"""With fewer, all ranks read every shard, and take turns at its batches."""
_NOT_RESTORED = "without a run, nothing restores the weights that belong to this state, so it is not loaded"


class SoloSession:
    """A stand-in for `Session` when the script trains without a run. It counts steps, and never touches the model.

    Args:
        optimizer: As for join().
        steps: The script's length, or 0 for the default length of a run.
        split: How the script's processes divide the data.
        accumulation_steps: As for join().
        start_fraction: As for join().
    """

    name = run = "alone"
    task = None
    incarnation = data_seed = 0
    """Zero, so that a script that adds `data_seed` to its own seed keeps its usual data order."""
    preempted = run_stopped = shares_epochs = False
    may_stop = is_main_learner = True
    ramp = 1.0
    versions: tuple[int, ...] = ()

    def __init__(
        self, optimizer: Optimizers, steps: int, split: DataSplit, accumulation_steps: int, start_fraction: float
    ) -> None:
        if start_fraction == 1:
            raise SettingError(FINISHED_CHECKPOINT)
        self._accumulation_steps = accumulation_steps
        self.settings = RunSettings(run=self.run, steps=steps or RunSettings.steps).starting_at(start_fraction)
        self.data_rank, self.data_world_size = split.rank, split.size
        self.local_steps = self.tokens = 0
        self._checkpoint_step = self.settings.start_step
        self.finished = self._has_stepped = False
        self._sees_steps = any(isinstance(each, Optimizer) for each in as_list(optimizer))
        self._hook = register_optimizer_step_post_hook(self._note_optimizer_step)
        limit = "" if steps else "; to change that length, pass steps= to join()"
        message = f"no broker is named, so this script trains without a run, for {self.settings.steps} steps{limit}"
        log.info("training_alone", message=message)

    def _note_optimizer_step(self, *_: object) -> None:
        self._has_stepped = True

    def step(self, tokens: int, loss: float | Tensor | None = None, *, batch: object = None) -> bool:  # noqa: ARG002
        self.tokens += int(tokens)
        self.local_steps += self._has_stepped or not self._sees_steps
        self._has_stepped = False
        self.finished |= self.progress.step >= self.settings.steps
        return not self.finished

    def finish(self) -> bool:
        self.finished = True
        return True

    stop_run = finish

    def log(self, metrics: Mapping[str, float | Tensor] | None = None, /, **values: float | Tensor) -> None:
        """Do nothing, because there is no run to report to."""

    def sampler(self, dataset: Sized, *, split_ranks: bool = True) -> RunSampler:
        rank, world_size = (self.data_rank, self.data_world_size) if split_ranks else (0, 1)
        return RunSampler(len(dataset), None, run_seed=0, own_seed=self.data_seed, rank=rank, world_size=world_size)

    def shards(
        self,
        num_shards: int,
        open_shard: Callable[[int], Iterable[T]],
        *,
        batch_size: int = 1,
        max_passes: int | None = None,
    ) -> Iterator[T]:
        check_shards(num_shards, batch_size, max_passes)
        rank = self.data_rank
        ranks = self.data_world_size
        # Ranks with shards of their own end a pass at different times, and no syncer evens that out.
        has_own_shards = max_passes is None and num_shards >= MIN_SHARDS_PER_RANK * ranks
        own = range(rank, num_shards, ranks) if has_own_shards else range(num_shards)
        cursor = ShardCursor(len(own), lambda index, _: open_shard(own[index]), batch_size, time.monotonic)
        batches = _read_passes(cursor, max_passes)
        if not has_own_shards:
            batches = (group[rank] for group in zip(*[batches] * ranks, strict=False))
        return islice(batches, self.settings.start_step * self._accumulation_steps, None)

    def accumulation_steps(self, batch_index: int = 0) -> int:  # noqa: ARG002
        return self._accumulation_steps

    def learning_rate(self, schedule: Callable[[float], float]) -> float:
        return schedule(self.progress.fraction)

    @property
    def progress(self) -> Progress:
        return Progress(
            self.settings.start_step + self.local_steps, self.settings.steps, tokens=self.tokens * self.data_world_size
        )

    @property
    def total_steps(self) -> int:
        return self.local_steps

    @property
    def run_metrics(self) -> dict[str, float]:
        return {
            "diloco/step": self.progress.step,
            "diloco/merges": 0,
            "diloco/tokens": self.tokens,
            "diloco/run_tokens": self.progress.tokens,
        }

    def should_checkpoint(self) -> bool:
        every = self.settings.checkpoint_every
        is_due = self.progress.step // every > self._checkpoint_step // every
        self._checkpoint_step = self.progress.step
        return is_due

    def state_dict(self) -> dict[str, Any]:
        return dict.fromkeys(STATE_KEYS, 0) | {"run": self.run}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> bool:  # noqa: ARG002
        log.warning("state_ignored", message=_NOT_RESTORED)
        return False

    @contextmanager
    def global_weights(self) -> Iterator[tuple[int, ...]]:
        yield self.versions

    def close(self) -> None:
        self._hook.remove()

    def abort(self, error: BaseException | None = None) -> None:  # noqa: ARG002
        self.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _read_passes(cursor: ShardCursor[T], max_passes: int | None) -> Iterator[T]:
    yield from cursor.in_order(range((max_passes or 1) * cursor.shards))
    if not cursor.counts.rows:
        raise SettingError(ALL_EMPTY.format(cursor.shards))
    if max_passes is None:
        log.warning("data_repeated", message="the data has ended before the training, and is read again")
        yield from cursor.in_order(count(cursor.shards))
