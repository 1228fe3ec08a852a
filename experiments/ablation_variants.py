"""Ablations: variants of the algorithm that comparisons try and that are not settings of a run. Those of the merge and
of the adoption are subclasses of the production parts, which have no hook for them.
"""

from __future__ import annotations

import copy
from concurrent.futures import Executor
from dataclasses import dataclass, replace
from typing import Literal

import torch

from ..common.config import RunSettings
from ..common.errors import SettingError
from ..common.tensors.fragments import MergeKind
from ..learner.exchange import ModelExchange
from ..learner.net.link import SessionLink
from ..learner.state.counters import Counts
from ..learner.state.mailbox import Arrival, Joined
from ..learner.task.task import Task
from ..simulator.learners import TaskTrainee
from ..simulator.network import EPOCH
from ..syncer.model.global_model import GlobalModel, MergeResult
from ..syncer.model.outer_optimizer import make_outer_optimizer
from ..syncer.protocol.fragment_store import FragmentStore
from ..syncer.rounds.types import ClosedRound

Moments = Literal["fresh", "own", "peer"]


@dataclass(frozen=True, kw_only=True)
class Ablation:
    """One variant; the defaults are a usual run."""

    merge: MergeKind = "rda"
    """mean: the weighted mean for every tensor, instead of RDA where it applies."""
    feedback: bool = True
    """False: no error feedback; the downlink codec's encoding error is discarded."""
    keeps: bool = False
    """With adopt = rebase: a learner that did not contribute to a merge keeps its progress since its last adoption."""
    outer_lr_end: float | None = None
    """Outer learning rate at the end of the run; it changes linearly."""
    momentum_warmup: float = 0.0
    """Share of the run over which the outer momentum rises linearly from 0 to its setting."""
    sync_every_end: int | None = None
    """H at the end of the run; it grows linearly. Synchronous method only."""
    warm_steps: int = 0
    """Steps of a lone learner before the run; every method starts from its model."""
    warm_lr: float = 0.0
    """Learning rate of the warm steps."""
    moments: Moments = "fresh"
    """Optimizer state of a learner that returns: new, its own as of its failure, or a copy of a live peer's."""

    def __post_init__(self) -> None:
        if not 0 <= self.momentum_warmup <= 1:
            raise SettingError(f"momentum_warmup is a share of the run from 0 to 1, not {self.momentum_warmup}")
        if (self.warm_steps > 0) != (self.warm_lr > 0) or self.warm_steps < 0:
            raise SettingError(f"warm_steps and warm_lr go together, not {self.warm_steps} with {self.warm_lr}")
        if self.keeps and self.moments != "fresh":
            raise SettingError("keeps and moments cannot be combined")
        if self.sync_every_end is not None and self.sync_every_end < 1:
            raise SettingError(f"sync_every_end must be at least 1, not {self.sync_every_end}")

    def outer(self, settings: RunSettings, fraction: float) -> RunSettings:
        """`settings` with the outer learning rate and momentum after `fraction` of the run."""
        rate, momentum = settings.outer_lr, settings.outer_momentum
        if self.outer_lr_end is not None:
            rate += (self.outer_lr_end - rate) * fraction
        if self.momentum_warmup:
            momentum *= min(1.0, fraction / self.momentum_warmup)
        if (rate, momentum) == (settings.outer_lr, settings.outer_momentum):
            return settings
        return replace(settings, outer_lr=rate, outer_momentum=momentum)

    def sync_every(self, settings: RunSettings, fraction: float) -> int:
        """H after `fraction` of the run."""
        end = settings.sync_every if self.sync_every_end is None else self.sync_every_end
        return round(settings.sync_every + (end - settings.sync_every) * fraction)


UNCHANGED = Ablation()


class AblatedStore(FragmentStore):
    """Merges with a variant's outer step, and with or without its error feedback."""

    def __init__(self, model: GlobalModel, variant: Ablation) -> None:
        super().__init__(model, EPOCH)
        self._variant = variant

    def merge(self, closed: ClosedRound, pool: Executor | None = None) -> MergeResult:
        settings = self.model.settings
        self.model.outer_optimizer = make_outer_optimizer(
            self._variant.outer(settings, min(1.0, closed.call.t / settings.steps))
        )
        result = super().merge(closed, pool)
        return result if self._variant.feedback else replace(result, residual=torch.zeros_like(result.residual))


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


class RetainingTrainee(TaskTrainee):
    """Keeps a fragment's progress since its last adoption if this learner did not contribute to a merge."""

    def __init__(self, link: SessionLink, joined: Joined, task: Task) -> None:
        super().__init__(link, joined, task)
        # a session has no hook for another exchange; this one goes on with all that it has adopted
        self.session._exchange.__class__ = RetainingExchange  # noqa: SLF001


class RetainingExchange(ModelExchange):
    """Rebases also what was not captured and merged."""

    def _write(self, arrival: Arrival, how: str) -> Counts | None:
        if how != "rebase" or arrival.own is not None:
            return super()._write(arrival, how)
        fragment = arrival.fragment
        self._captures.pop(fragment, None)
        self.local_model.rebase(self.plan.fragments[fragment], arrival.public.vector, self.public[fragment].vector)
        return self.counters.fragments[fragment].since
