"""Variants of the algorithm that comparisons test, but that are not settings of a run."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Literal

from decoupled_diloco.common.tensors.fragments import MergeKind
from decoupled_diloco.learner.net.link import SessionLink
from decoupled_diloco.learner.state.mailbox import Joined
from decoupled_diloco.recipes.task import Task
from decoupled_diloco.syncer.model import flatten

from ..simulator.learners import TaskTrainee

Moments = Literal["fresh", "own", "peer"]


@dataclass(frozen=True, kw_only=True)
class Ablation:
    """One variant. The defaults describe an ordinary run."""

    merge: MergeKind = "rda"
    """mean: the weighted mean for every tensor, instead of RDA where it applies."""
    moments: Moments = "fresh"
    """Optimizer state of a learner that returns: new, its own as of its failure, or a copy of a live peer's."""
    strip_rows: int = 0
    """Flatten in strips of this many rows, to imitate a wider model. 0 = as usual."""

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Apply `strip_rows` to all merges of this process."""
        usual = flatten.STRIP_ROWS
        flatten.STRIP_ROWS = self.strip_rows or usual
        try:
            yield
        finally:
            flatten.STRIP_ROWS = usual


UNCHANGED = Ablation()


class ReturningTrainee(TaskTrainee):
    """Starts with the optimizer state that `moments` selects. `latest` maps each name to its newest trainee."""

    def __init__(
        self, link: SessionLink, joined: Joined, task: Task, moments: Moments, latest: dict[str, ReturningTrainee]
    ) -> None:
        super().__init__(link, joined, task)
        self.is_live, source = True, latest.get(link.me.name)
        if moments == "peer" and source is not None:
            source = next((peer for peer in latest.values() if peer.is_live), None)
        latest[link.me.name] = self
        if source is not None:
            for own, other in zip(self.optimizers, source.optimizers, strict=True):
                own.load_state_dict(copy.deepcopy(other.state_dict()))
            self.earlier_steps = source.earlier_steps + source.session.local_steps

    def close(self) -> None:
        self.is_live = False
        super().close()
