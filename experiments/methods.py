"""Training methods that comparisons evaluate. Each trains one model from the same seed to a global model.

All methods use the same inner step, data and schedule; the seed determines initial weights, data order and failures
together. The reference methods are deliberately simple implementations; they are compared with the production code in
a virtual cluster.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, fields, replace
from functools import cache, partial
from pathlib import Path
from typing import Any, Literal, get_args

import torch
from torch import Tensor, nn

from ..common.config import MODEL_SETTINGS, RunSettings, Settings, TaskSettings
from ..common.errors import Diverged, SettingError
from ..common.tensors.codec import CODECS
from ..learner.model.local_model import LocalModel
from ..learner.task.catalogue import make_task
from ..learner.task.task import Batch, Task
from ..simulator.learners import TaskTrainee, incarnation_of
from ..simulator.settings import ClusterPlan, FailureModel
from ..simulator.virtual_run import TraineeOf, VirtualRun, counting_run, in_cluster, version_zero
from ..syncer.model.aggregate import token_weight
from ..syncer.model.outer_optimizer import make_outer_optimizer
from .ablation_variants import UNCHANGED, AblatedStore, Ablation, RetainingTrainee, ReturningTrainee

Method = Literal["data-parallel", "lone", "synchronous", "decoupled"]
METHODS: tuple[Method, ...] = get_args(Method)
"""data-parallel: one model on the batches of all learners. lone: a single learner. synchronous: all learners merge
every H steps (DiLoCo; with H = 1, averaging at every step). decoupled: a virtual run."""
REVISION = 3
"""Revision of the methods: raise it when a method changes, so that older results are ignored."""
NETWORK_REVISION = 4
"""Revision of the virtual network, which rows of method `decoupled` name; those without it are of revision 1. Raise it
when virtual runs change, so that older ones are ignored; the results of other methods stay valid."""
LEAD_STEPS = 3
"""Inner steps that learners of a virtual run take beyond its T: before the first round opens, and while the last rounds
drain. T is shorter by this than the steps of the other methods."""
USES: Mapping[Method, Collection[str]] = {
    "data-parallel": {"warm_steps", "warm_lr", "late", "late_seconds", "step_seconds"},
    "lone": {"warm_steps", "warm_lr"},
    "synchronous": {"warm_steps", "warm_lr", "merge", "outer_lr_end", "momentum_warmup", "sync_every_end"},
    "decoupled": {f.name for kind in (Ablation, ClusterPlan, FailureModel) for f in fields(kind)} - {"sync_every_end"},
}
"""Fields of a cell's variant, cluster and failures that affect each method; any other is an error."""
TOKEN_TOLERANCE = 0.002
"""Relative tolerance of equal tokens."""
MAX_STRETCH = 32
"""Maximum factor by which a run is lengthened."""


_HASHED_IF_SET = (
    "outer_optimizer",
    "task",
    "inner_optimizer",
    "merge_ns",
    "max_lead",
    "machines",
    "storage_seconds",
    "kill_seconds",
    "outage_seconds",
    *MODEL_SETTINGS,
)
"""Settings whose defaults are not part of a cell's identity, so that adding one does not invalidate docs/results/."""


def _hashed(settings: Settings) -> dict[str, Any]:
    rows = settings.to_map().items()
    return {name: value for name, value in rows if name not in _HASHED_IF_SET or value != getattr(type(settings), name)}


@dataclass(frozen=True, kw_only=True)
class Cell:
    """One training run of a comparison; with a seed it is a function of these fields."""

    name: str
    """Name in tables."""
    method: Method
    learners: int = 2
    """M."""
    steps: int = 240
    """T, in steps of each learner; a lone learner takes all of them."""
    task: TaskSettings = field(default_factory=TaskSettings)
    settings: Mapping[str, Any] = field(default_factory=dict)
    """Overrides of RunSettings."""
    cluster: Mapping[str, Any] = field(default_factory=dict)
    """Overrides of ClusterPlan."""
    failures: Mapping[str, Any] = field(default_factory=dict)
    """Overrides of FailureModel."""
    variant: Ablation = UNCHANGED
    """Ablation; not a setting of a run."""
    equal_tokens: bool = False
    """Lengthen the run until it merges as many tokens as `steps` would without failures."""
    equal_time: bool = False
    """Shorten the run so that it lasts as long as `steps` steps, including the waits for far and slow learners."""

    def __post_init__(self) -> None:
        if self.method not in METHODS:
            raise SettingError(f"no method is named {self.method!r}; there are {', '.join(METHODS)}")
        tried = {name for name, value in vars(self.variant).items() if value != getattr(UNCHANGED, name)}
        idle = sorted((tried | self.cluster.keys() | self.failures.keys()) - set(USES[self.method]))
        idle += ["equal_tokens"] * (self.equal_tokens and self.method != "decoupled")
        idle += ["equal_time"] * (self.equal_time and (self.equal_tokens or self.method != "decoupled"))
        idle += ["keeps"] * (self.variant.keeps and self.settings.get("adopt") != "rebase")
        if self.variant.keeps and self.equal_tokens:
            raise SettingError(
                f"{self.name}: equal_tokens needs merged tokens in advance, and keeps makes them unknown"
            )
        if idle:
            raise SettingError(f"{self.name}: {idle[0]} has no effect on {self.method}")

    @property
    def identity(self) -> str:
        """Hash of all fields of this cell, defaults included: 16 hex digits."""
        own = {f.name: getattr(self, f.name) for f in fields(self) if f.name != "equal_time" or self.equal_time}
        made = {
            "settings": _hashed(self.run_settings(0)),
            "task": _hashed(self.task),
            "variant": dict(item for item in vars(self.variant).items() if item != ("moments", UNCHANGED.moments)),
            "cluster": _hashed(self.cluster_plan()),
            "failures": vars(FailureModel(**self.failures)),
        }
        whole = own | made | {"revision": REVISION}
        return hashlib.sha256(json.dumps(whole, sort_keys=True).encode()).hexdigest()[:16]

    def run_settings(self, seed: int) -> RunSettings:
        return RunSettings(**{"steps": self.steps, "seed": seed, **self.settings})

    def cluster_plan(self) -> ClusterPlan:
        return ClusterPlan(**{"learners": self.learners, **self.cluster})


@dataclass(frozen=True)
class Result:
    """Result of one cell with one seed."""

    val_a: float
    """Nats per byte on held-out part A, for choosing settings."""
    val_b: float
    """The same on part B, for reporting."""
    tokens: int
    """Tokens trained on by all learners together."""
    tokens_merged: int
    """Those of them that were merged into the model."""
    figures: Mapping[str, Any]
    """Further figures of a decoupled run: uptime, participation, and others."""


def train(cell: Cell, seed: int, data: Path | None = None) -> Result:
    """Train one cell on `data`. SettingError if its settings conflict, Diverged if its loss is not finite."""
    torch.set_num_threads(1)
    kinds = {"data-parallel": _data_parallel, "lone": _lone, "synchronous": _synchronous, "decoupled": _decoupled}
    task = make_task(cell.task, data)
    trial = kinds[cell.method](cell, seed, task, initial_model(cell, seed, task))
    a, b = task.evaluate(trial.model, "A", "full", seed), task.evaluate(trial.model, "B", "full", seed)
    if not math.isfinite(a + b):
        raise Diverged(f"{cell.name}, seed {seed}: the model's loss is not finite; lower the inner learning rate")
    merged = int(trial.figures.get("tokens_merged", trial.tokens))
    return Result(round(a, 6), round(b, 6), trial.tokens, merged, trial.figures)


def initial_model(cell: Cell, seed: int, task: Task) -> nn.Module:
    """Initial model of every method: determined by the seed, optionally trained by a lone learner (warm_steps)."""
    model = task.model(seed)
    if cell.variant.warm_steps:
        warm = replace(task, settings=replace(cell.task, inner_lr=cell.variant.warm_lr))
        optimizers, data = warm.optimizers(model), task.batches(seed, "before", 1)
        for step in range(cell.variant.warm_steps):
            warm.inner_step(model, optimizers, next(data), fraction=0.0, local_step=step)
    return model


def streams(task: Task, seed: int, learners: int) -> list[Iterator[Batch]]:
    """Each learner's batches, the same in every method."""
    names = [f"learner-{n}" for n in range(1, learners + 1)]
    return [task.batches(seed, name, incarnation_of(seed, name, 1)) for name in names]


@dataclass(frozen=True)
class _Trial:
    """A method's outcome."""

    model: nn.Module
    tokens: int
    figures: Mapping[str, Any] = field(default_factory=dict)


def _data_parallel(cell: Cell, seed: int, task: Task, model: nn.Module) -> _Trial:
    """Train on the batches of all learners at every step. Late learners enlarge the batch from when they join."""
    plan = cell.cluster_plan()
    optimizers, data, tokens = task.optimizers(model), streams(task, seed, plan.learners + plan.late), 0
    for step in range(cell.steps):
        present = plan.learners + (plan.late if step * plan.step(0.0) >= plan.late_seconds else 0)
        drawn = [next(stream) for stream in data[:present]]
        batch = tuple(torch.cat(parts) for parts in zip(*drawn, strict=True))
        task.inner_step(model, optimizers, batch, fraction=step / cell.steps, local_step=step)
        tokens += task.tokens(batch)
    return _Trial(model, tokens, {"virtual_seconds": cell.steps * plan.step(0.0)})


def _lone(cell: Cell, seed: int, task: Task, model: nn.Module) -> _Trial:
    """One learner on its own batches."""
    return _data_parallel(replace(cell, learners=1), seed, task, model)


def _synchronous(cell: Cell, seed: int, task: Task, model: nn.Module) -> _Trial:
    """All learners take H steps, then merge their whole models and continue from the result; nothing overlaps."""
    variant, settings = cell.variant, replace(cell.run_settings(seed), fragments=1, overlap=1)
    state = version_zero(settings, task, variant.merge, model)
    (fragment,) = state.plan.fragments
    models = [model, *(task.model(seed) for _ in range(cell.learners - 1))]
    local_models, optimizers = (
        [LocalModel(each, state.plan) for each in models],
        [task.optimizers(each) for each in models],
    )
    for local_model in local_models:
        local_model.overwrite(fragment, state.public[0])
    data, since = streams(task, seed, cell.learners), 0
    for step in range(cell.steps):
        for each, own, stream in zip(models, optimizers, data, strict=True):
            task.inner_step(each, own, next(stream), fraction=step / cell.steps, local_step=step)
        since += 1
        fraction = (step + 1) / cell.steps
        if since >= variant.sync_every(settings, fraction) or step == cell.steps - 1:
            weight = token_weight(since * cell.task.tokens_per_step, since)
            state.outer_optimizer = make_outer_optimizer(variant.outer(settings, fraction))
            deltas = [_delta(state.public[0], r.vector(fragment), settings) for r in local_models]
            state.commit(state.merge(0, deltas, [weight] * cell.learners))
            for local_model in local_models:
                local_model.overwrite(fragment, state.public[0])
            since = 0
    return _Trial(models[0], cell.steps * cell.learners * cell.task.tokens_per_step)


def _delta(public: Tensor, theta: Tensor, settings: RunSettings) -> Tensor:
    codec = CODECS[settings.codec_up]
    return codec.decode_delta(public, codec.encode_delta(public, theta).numpy().data)


def _decoupled(cell: Cell, seed: int, task: Task, model: nn.Module) -> _Trial:
    """A virtual run of the production parts."""
    plan, failures, settings = cell.cluster_plan(), FailureModel(**cell.failures), cell.run_settings(seed)
    settings = replace(settings, steps=max(1, settings.steps - LEAD_STEPS))
    if cell.equal_tokens:
        settings = replace(settings, steps=_steps_for_equal_tokens(plan, failures, settings, task))
    elif cell.equal_time:
        cut = version_zero(settings, task).plan
        unseeded = replace(settings, seed=0, fragments=cut.P)
        settings = replace(settings, steps=_steps_for_equal_time(plan, unseeded, cut.parameters, cell.steps))
    state = version_zero(settings, task, cell.variant.merge, model)
    trainee_of: TraineeOf = partial(RetainingTrainee if cell.variant.keeps else TaskTrainee, task=task)
    if cell.variant.moments != "fresh":
        trainee_of = partial(ReturningTrainee, task=task, moments=cell.variant.moments, latest={})
    store = AblatedStore(state, cell.variant)
    outcome = in_cluster(VirtualRun(store, trainee_of, ()), plan, failures).run()
    LocalModel(model, state.plan).show(store.model.public)
    names = ("uptime", "merge_participation", "useful_share", "tokens_merged", "merges", "cycles")
    figures = {name: getattr(outcome.figures, name) for name in names}
    figures["goodput"] = outcome.goodput
    figures |= {"virtual_seconds": round(outcome.virtual_seconds, 3), "network": NETWORK_REVISION}
    return _Trial(model, outcome.figures.tokens_reported or 0, figures)


@cache
def _steps_for_equal_time(plan: ClusterPlan, settings: RunSettings, parameters: int, budget_steps: int) -> int:
    """Run length with which a cost-only run has its final model within `budget_steps` step times."""
    while True:
        outcome = in_cluster(counting_run(settings, parameters, 1), plan, FailureModel()).run()
        excess = math.floor(outcome.virtual_seconds / plan.step(0.0)) - budget_steps
        if excess <= 0:
            return settings.steps
        settings = replace(settings, steps=settings.steps - excess)


def _steps_for_equal_tokens(plan: ClusterPlan, failures: FailureModel, settings: RunSettings, task: Task) -> int:
    """T with which this cluster merges as many tokens as `settings.steps` would without failures and stragglers.

    Found by cost-only runs: failures depend on the seed and not on the training. SettingError if the run would be too
    long.
    """
    cut = version_zero(settings, task).plan

    def merged(plan: ClusterPlan, failures: FailureModel, steps: int) -> int:
        chosen = replace(settings, steps=steps)
        counted = counting_run(chosen, cut.parameters, task.settings.tokens_per_step, fragments=cut.P)
        return in_cluster(counted, plan, failures).run().figures.tokens_merged or 0

    wanted = merged(ClusterPlan(learners=plan.learners), FailureModel(), settings.steps)
    below, above = 0, settings.steps
    while merged(plan, failures, above) < wanted * (1 - TOKEN_TOLERANCE):
        below, above = above, 2 * above
        if above > MAX_STRETCH * settings.steps:
            raise SettingError(f"even {below} steps do not merge as many tokens as {settings.steps} without failures")
    while above - below > 1:
        middle = (below + above) // 2
        if merged(plan, failures, middle) < wanted * (1 - TOKEN_TOLERANCE):
            below = middle
        else:
            above = middle
    return above
