"""The session that join(optional=True) returns when there is no run, so that one script serves both uses."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from contextlib import contextmanager
from itertools import chain, islice
from typing import Any, TypeVar

from torch import Tensor, distributed
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook
from typing_extensions import Self

from ..common.config import RunSettings
from ..common.data.job import Job
from ..common.errors import FINISHED_CHECKPOINT, SettingError
from ..common.log import get_logger
from .data import loaders
from .data.sampler import RunSampler
from .local_state import STATE_KEYS
from .mesh.topology import DataSplit
from .model.optimizer_groups import Optimizers, as_list
from .state.timing import Progress

log = get_logger("learner")

T = TypeVar("T")
_NOT_RESTORED = "without a run, nothing restores the weights that belong to this state, so it is not loaded"


class SoloSession:
    """A stand-in for `Session` when the script trains without a run. It counts steps, and never touches the model.

    Args:
        optimizer: As for join().
        job: As for join(). Without a length, it has the default length of a run.
        split: How the script's processes divide the data.
        group: Those processes, if there are several.
    """

    name = "alone"
    run = "alone"
    data_seed = 0
    """Zero, so that a script that adds `data_seed` to its own seed keeps its usual data order."""
    preempted = False
    is_main_learner = True

    def __init__(
        self, optimizer: Optimizers, job: Job, split: DataSplit, group: distributed.ProcessGroup | None
    ) -> None:
        if job.start_fraction == 1:
            raise SettingError(FINISHED_CHECKPOINT)
        steps = job.total_steps
        self._accumulation_steps = job.accumulation
        self._group = group
        self._settings = RunSettings(run=self.run, steps=steps or RunSettings.steps).starting_at(job.start_fraction)
        self.data_rank = split.rank
        self.data_world_size = split.size
        self.local_steps = 0
        self._tokens = 0
        self._checkpoint_step = self._settings.start_step
        self.finished = False
        self._has_stepped = False
        self._sees_steps = any(isinstance(each, Optimizer) for each in as_list(optimizer))
        self._hook = register_optimizer_step_post_hook(self._note_optimizer_step)
        limit = "" if steps else "; to change that length, pass join() a job"
        message = f"no broker is named, so this script trains without a run, for {self._settings.steps} steps{limit}"
        log.info("training_alone", message=message)

    def _note_optimizer_step(self, *_: object) -> None:
        self._has_stepped = True

    def step(self, tokens: int, loss: float | Tensor | None = None, *, batch: object = None) -> bool:  # noqa: ARG002
        self._tokens += int(tokens)
        self.local_steps += self._has_stepped or not self._sees_steps
        self._has_stepped = False
        self.finished |= self.progress.step >= self._settings.steps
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

    def steps(self, loader: Iterable[T], *, max_passes: int | None = None) -> Iterator[list[T]]:
        loaders.check_passes(loader, max_passes)
        if (shards := loaders.shards_of(loader)) is not None and loaders.unwrap(loader) is loader:
            shards.split = self.data_rank, self.data_world_size
        epochs: Iterable[Iterator[T]] = loaders.read_epochs(loader, max_passes)
        if loaders.is_stream(loader):  # as in a run, continue after the batches that a checkpoint has trained on
            epochs = [islice(chain.from_iterable(epochs), self._settings.start_step * self._accumulation_steps, None)]
        spans_epochs = not loaders.is_map_style(loader)
        groups = loaders.group_steps(loader, epochs, self.accumulation_steps, spans_epochs=spans_epochs)
        while not self.finished:
            micro_batches = next(groups, [])
            if max_passes is not None and self._group is not None:  # the ranks' shards may end at different steps
                counts = [0] * self._group.size()
                distributed.all_gather_object(counts, len(micro_batches), self._group)
                micro_batches = micro_batches[: min(counts)]
            if micro_batches:
                yield micro_batches
            elif self.local_steps:
                self.finish()
            else:
                raise SettingError(loaders.NO_BATCHES)

    def accumulation_steps(self, batch_index: int = 0) -> int:  # noqa: ARG002
        return self._accumulation_steps

    def learning_rate(self, schedule: Callable[[float], float]) -> float:
        return schedule(self.progress.fraction)

    @property
    def progress(self) -> Progress:
        return Progress(
            self._settings.start_step + self.local_steps,
            self._settings.steps,
            tokens=self._tokens * self.data_world_size,
        )

    @property
    def run_metrics(self) -> dict[str, float]:
        return {
            "diloco/step": self.progress.step,
            "diloco/merges": 0,
            "diloco/tokens": self._tokens,
            "diloco/run_tokens": self.progress.tokens,
        }

    def should_checkpoint(self) -> bool:
        every = self._settings.checkpoint_every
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
        yield ()

    def close(self) -> None:
        self._hook.remove()

    def abort(self, error: BaseException | None = None) -> None:  # noqa: ARG002
        self.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
