"""Variants of the algorithm that comparisons test, but that are not settings of a run."""

from __future__ import annotations

import copy
from dataclasses import dataclass
from typing import Literal

from decoupled_diloco.common.tensors.fragments import MergeKind
from decoupled_diloco.learner.net.link import SessionLink
from decoupled_diloco.learner.state.mailbox import Joined
from decoupled_diloco.recipes.task import Task

from ..simulator.learners import TaskTrainee

Moments = Literal["fresh", "own", "peer"]


@dataclass(frozen=True, kw_only=True)
class Ablation:
    """One variant. The defaults describe an ordinary run."""

    merge: MergeKind = "rda"
    """mean: the weighted mean for every tensor, instead of RDA where it applies."""
    moments: Moments = "fresh"
    """Optimizer state of a learner that returns: new, its own as of its failure, or a copy of a live peer's."""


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
