"""Training methods that comparisons evaluate.

All methods use the same inner step, data and schedule, and the seed determines the initial weights, the data order and
the failures. The baselines are plain loops on a timeline (timeline.py). Decoupled DiLoCo is the production code in a
virtual cluster.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from functools import cache, partial
from pathlib import Path
from typing import Any, Literal, get_args

import torch
from decoupled_diloco.common.config import DEPRECATED_ADOPT, USUAL_SYNC_EVERY, RunSettings, Settings, TaskSettings
from decoupled_diloco.common.errors import Diverged, SettingError
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.learner.model.local_model import LocalModel
from decoupled_diloco.recipes.catalogue import make_task
from decoupled_diloco.recipes.task import Batch, Task
from decoupled_diloco.syncer.protocol.fragment_store import FragmentStore
from torch import Tensor, nn

from ..simulator.learners import PartialBatches, TaskTrainee, incarnation_of
from ..simulator.network import TERM
from ..simulator.settings import ClusterPlan, FailureModel, batch_tokens
from ..simulator.virtual_run import TraineeOf, VirtualRun, counting_run, in_cluster, version_zero
from .ablations import UNCHANGED, Ablation, ReturningTrainee
from .timeline import Step, Timeline

Method = Literal["data-parallel", "lone", "synchronous", "decoupled"]
METHODS: tuple[Method, ...] = get_args(Method)
"""data-parallel: one model on the batches of all learners. lone: the first learner by itself. synchronous: DiLoCo, in
which all learners merge every H steps. decoupled: a virtual run of this project."""
REVISION = 4
"""Increase this when a method changes, so that older results are ignored."""
NETWORK_REVISION = 5
"""Increase this when the simulation changes. Only the results of the method `decoupled` are then ignored. It does not
track the algorithm: the documentation labels each published result with its version."""
OVERRUN_STEPS = 1
"""The other learners have begun one more step when they hear of the pacer's last. A virtual run is shortened by this
much, so that equal learners take no more steps, and no more time, than in the other methods."""
_TIMING = {"late", "late_seconds", "step_seconds", "chips", "slowest", "stragglers", "latency_seconds", "megabit"}
USES: Mapping[Method, Collection[str]] = {
    "data-parallel": _TIMING,
    "lone": _TIMING - {"late", "late_seconds"},
    "synchronous": _TIMING - {"late", "late_seconds"} | {"merge"},
    "decoupled": {f.name for kind in (Ablation, ClusterPlan, FailureModel) for f in fields(kind)},
}
"""Fields of a cell's variant, cluster and failures that each method supports. Any other field is an error."""
TOKEN_TOLERANCE, RETRAINING_TOLERANCE = 0.002, 0.015
"""Relative tolerance of equal tokens in the search for a length, and in the run that is then trained."""
MAX_STRETCH = 32
"""Maximum factor by which a run is lengthened."""


_HASHED_IF_SET = (
    "outer_optimizer",
    "merge_ns",
    "max_lead",
    "weighting",
    "exclude_outliers",
    "flatten_gain",
    "divide",
    "shares_job",
    "start_step",
    "epochs",
    "machines",
    "storage_seconds",
    "kill_seconds",
    "outage_seconds",
)
"""Settings whose defaults are not part of a cell's identity, so that adding one does not invalidate docs/results/."""
_ALWAYS_HASHED_OF_TASK = ("layers", "width", "sequence_length", "batch_sequences", "inner_lr")
"""For the same reason, any other setting of a task counts only if it differs from its default."""


def _hashed(settings: Settings) -> dict[str, Any]:
    values = settings.to_map()
    if values.get("adopt") == "rebase":
        # This keeps the identities in docs/results/. The two rules differ only if a merge takes over four steps, and
        # the suites with such learners have been measured again.
        values["adopt"] = DEPRECATED_ADOPT
    rows = values.items()
    return {name: value for name, value in rows if name not in _HASHED_IF_SET or value != getattr(type(settings), name)}


def _hashed_task(task: TaskSettings) -> dict[str, Any]:
    defaults = TaskSettings().to_map()
    rows = task.to_map().items()
    return {name: value for name, value in rows if name in _ALWAYS_HASHED_OF_TASK or value != defaults[name]}


class Workload(Task):
    """A task that exists only for a suite (workloads.py)."""

    def metrics(self, model: nn.Module, seed: int) -> Mapping[str, float]:
        """Return further results of the final model."""
        del model, seed
        return {}


@dataclass(frozen=True, kw_only=True)
class Cell:
    """One training run of a comparison. Its result is a function of these fields and the seed."""

    name: str
    """Name in tables."""
    method: Method
    learners: int = 2
    """M."""
    steps: int = 240
    """T, in steps of each learner."""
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
    """Fit the run, with all its waits, into the time that the fastest learner needs for `steps` steps."""
    rate_from: str = ""
    """Name of the cell whose tuned learning rate this cell uses. Without it, the cell is tuned itself."""
    workload: type[Workload] | None = None
    """What to train, in place of the task that `task` names."""

    def __post_init__(self) -> None:
        if self.method not in METHODS:
            raise SettingError(f"no method is named {self.method!r}; there are {', '.join(METHODS)}")
        tried = {name for name, value in vars(self.variant).items() if value != getattr(UNCHANGED, name)}
        idle = sorted((tried | self.cluster.keys() | self.failures.keys()) - set(USES[self.method]))
        idle += ["equal_tokens"] * (self.equal_tokens and (self.equal_time or self.method != "decoupled"))
        if idle:
            raise SettingError(f"{self.name}: {idle[0]} has no effect on {self.method}")

    @property
    def identity(self) -> str:
        """Hash of everything that determines this cell's result, defaults included: 16 hex digits."""
        own = {f.name: getattr(self, f.name) for f in fields(self) if f.name not in ("rate_from", "workload")}
        own |= {"has_curve": False}  # part of every identity in docs/results/
        own |= {"workload": self.workload.__name__} if self.workload else {}
        made = {
            "settings": _hashed(self.run_settings(0)) if self.method in ("synchronous", "decoupled") else {},
            "task": _hashed_task(self.task),
            "variant": {name: value for name, value in vars(self.variant).items() if value},
            "cluster": _hashed(self.cluster_plan()),
            "failures": vars(FailureModel(**self.failures)),
        }
        whole = own | made | {"revision": REVISION}
        return hashlib.sha256(json.dumps(whole, sort_keys=True).encode()).hexdigest()[:16]

    def make_task(self, data: Path | None) -> Task:
        return self.workload(self.task, data) if self.workload else make_task(self.task, data)

    def with_rate(self, inner_lr: float) -> Cell:
        return replace(self, task=replace(self.task, inner_lr=inner_lr))

    def run_settings(self, seed: int) -> RunSettings:
        # The baselines have no syncer to adapt H, and take no steps during a merge.
        fixed = {} if self.method == "decoupled" else {"sync_every": USUAL_SYNC_EVERY, "adopt": "overwrite"}
        return RunSettings(**{"steps": self.steps, "seed": seed, **fixed, **self.settings})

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
    metrics: Mapping[str, Any]
    """Virtual seconds, bytes sent, and for a virtual run its uptime, participation and so on."""


def train(cell: Cell, seed: int, data: Path | None = None, *, compiled: bool = False) -> Result:
    """Train one cell and evaluate its final model.

    Args:
        cell: The method and its settings.
        seed: Seed of the initial weights, the data order and the failures.
        data: File or folder to train on. None selects the task's own data.
        compiled: Use `torch.compile` for full batches of one learner. This changes only the rounding.

    Raises:
        SettingError: The cell's settings conflict.
        Diverged: The loss is not finite.
    """
    torch.set_num_threads(1)
    kinds = {"data-parallel": _data_parallel, "lone": _lone, "synchronous": _synchronous, "decoupled": _decoupled}
    task = cell.make_task(data)
    if compiled:
        task = _compiled(type(task))(task.settings, task.path)
    trial = kinds[cell.method](cell, seed, task, task.model(seed))
    a, b = task.evaluate(trial.model, "A", "full", seed), task.evaluate(trial.model, "B", "full", seed)
    if not math.isfinite(a + b):
        raise Diverged(f"{cell.name}, seed {seed}: the model's loss is not finite; lower the inner learning rate")
    metrics = dict(trial.metrics)
    if isinstance(task, Workload):
        metrics |= {name: round(value, 6) for name, value in task.metrics(trial.model, seed).items()}
    return Result(round(a, 6), round(b, 6), trial.tokens, int(metrics.get("tokens_merged", trial.tokens)), metrics)


@cache
def _compiled(kind: type[Task]) -> type[Task]:
    fast = torch.compile(kind.loss, dynamic=False)

    def loss(task: Task, model: nn.Module, batch: Batch) -> Tensor:
        # Compiling any other shape would take longer than it saves.
        is_usual = torch.is_grad_enabled() and len(batch[0]) == task.settings.batch_sequences
        return (fast if is_usual else kind.loss)(task, model, batch)

    return type(kind.__name__, (kind,), {"loss": loss})


def streams(task: Task, seed: int, learners: int) -> list[Iterator[Batch]]:
    """Each learner's batches, the same in every method."""
    names = [f"learner-{n}" for n in range(1, learners + 1)]
    return [task.batches(seed, name, incarnation_of(seed, name, 1)) for name in names]


@dataclass(frozen=True)
class _Trial:
    """A method's outcome."""

    model: nn.Module
    tokens: int
    metrics: Mapping[str, Any]


def _timeline(cell: Cell, seed: int, model: nn.Module) -> Timeline:
    parameters = sum(p.numel() for p in model.parameters() if p.requires_grad)
    plan, failures = cell.cluster_plan(), FailureModel(**cell.failures)
    return Timeline(plan, failures, seed, parameters, cell.steps, equal_time=cell.equal_time)


def _data_parallel(cell: Cell, seed: int, task: Task, model: nn.Module) -> _Trial:
    """Train on the batches of all learners that are present, at every step."""
    return _one_model(_timeline(cell, seed, model).data_parallel(), seed, task, model)


def _lone(cell: Cell, seed: int, task: Task, model: nn.Module) -> _Trial:
    return _one_model(_timeline(cell, seed, model).lone(), seed, task, model)


def _one_model(steps: Sequence[Step], seed: int, task: Task, model: nn.Module) -> _Trial:
    optimizers, tokens = task.optimizers(model), 0
    data = [(stream, PartialBatches()) for stream in streams(task, seed, len(steps[-1].shares))]
    for number, step in enumerate(steps):
        drawn = [rows.take(next(stream), share) for (stream, rows), share in zip(data, step.shares, strict=False)]
        batch = tuple(torch.cat(parts) for parts in zip(*drawn, strict=True))
        task.inner_step(model, optimizers, batch, fraction=number / len(steps), local_step=number)
        tokens += task.tokens(batch)
    return _Trial(model, tokens, _costs(steps))


def _costs(steps: Sequence[Step]) -> dict[str, float]:
    return {"virtual_seconds": round(steps[-1].end, 3), "bytes_sent": round(sum(step.bytes_sent for step in steps))}


def _synchronous(cell: Cell, seed: int, task: Task, model: nn.Module) -> _Trial:
    """All learners take H steps, merge their whole models, and continue from the result. Nothing overlaps."""
    settings = replace(cell.run_settings(seed), fragments=1, overlap=1)
    state = version_zero(settings, task, cell.variant.merge, model)
    (fragment,) = state.plan.fragments
    models = [task.model(seed) for _ in range(cell.learners)]
    replicas, optimizers = [LocalModel(each, state.plan) for each in models], [task.optimizers(each) for each in models]
    merged = LocalModel(model, state.plan)
    data = [(stream, PartialBatches()) for stream in streams(task, seed, cell.learners)]
    steps, tokens = _timeline(cell, seed, model).diloco(settings.sync_every, settings.codec_up), 0
    for number, step in enumerate(steps):
        for each, own, (stream, rows), share in zip(models, optimizers, data, step.shares, strict=True):
            batch = rows.take(next(stream), share)
            task.inner_step(each, own, batch, fraction=number / len(steps), local_step=number)
            tokens += task.tokens(batch)
        if (number + 1) % settings.sync_every == 0 or number + 1 == len(steps):
            deltas = [_delta(state.public[0], replica.vector(fragment), settings) for replica in replicas]
            state.commit(state.merge(0, deltas, [1.0] * cell.learners))
            for replica in (merged, *replicas):
                replica.overwrite(fragment, state.public[0])
    return _Trial(model, tokens, _costs(steps))


def _delta(public: Tensor, theta: Tensor, settings: RunSettings) -> Tensor:
    codec = CODECS[settings.codec_up]
    return codec.decode_delta(public, codec.encode_delta(public, theta).numpy().data)


def _decoupled(cell: Cell, seed: int, task: Task, model: nn.Module) -> _Trial:
    """Run the production syncer and learners in a virtual cluster."""
    plan, failures, settings = cell.cluster_plan(), FailureModel(**cell.failures), cell.run_settings(seed)
    settings = replace(settings, steps=max(1, settings.steps - OVERRUN_STEPS))
    if cell.equal_tokens:
        steps, wanted = _steps_for_equal_tokens(plan, failures, settings, task)
        trial = _virtual_run(cell, replace(settings, steps=steps), task, model)
        if math.isclose(trial.metrics["tokens_merged"], wanted, rel_tol=RETRAINING_TOLERANCE):
            return trial
        # Under failures, the same number of global steps can take a few more inner steps in a cost-only run.
        settings = replace(settings, steps=round(steps * wanted / trial.metrics["tokens_merged"]))
        task = type(task)(task.settings, task.path)  # a workload may remember which data it has handed out
        model = task.model(seed)
    elif cell.equal_time:
        cut = version_zero(settings, task).plan
        counted = replace(settings, seed=seed if plan.chips or plan.absent else 0, fragments=cut.P)
        settings = replace(settings, steps=_steps_for_equal_time(plan, failures, counted, cut.parameters, cell.steps))
    return _virtual_run(cell, settings, task, model)


def _virtual_run(cell: Cell, settings: RunSettings, task: Task, model: nn.Module) -> _Trial:
    plan, failures = cell.cluster_plan(), FailureModel(**cell.failures)
    state = version_zero(settings, task, cell.variant.merge, model)
    trainee_of: TraineeOf = partial(TaskTrainee, task=task)
    if cell.variant.moments != "fresh":
        trainee_of = partial(ReturningTrainee, task=task, moments=cell.variant.moments, latest={})
    store = FragmentStore(state, TERM)
    run = VirtualRun(store, trainee_of, ())
    outcome = in_cluster(run, plan, failures).run()
    names = ("uptime", "merge_participation", "useful_share", "tokens_merged", "merges", "cycles", "sync_every")
    metrics = {name: getattr(outcome.metrics, name) for name in names} | {
        "goodput": outcome.goodput,
        "outliers": len(outcome.outliers),
        "virtual_seconds": round(outcome.virtual_seconds, 3),
        "bytes_sent": (outcome.metrics.bytes_up or 0) + (outcome.metrics.bytes_down or 0),
    }
    LocalModel(model, state.plan).load_public(store.model.public)
    return _Trial(model, outcome.metrics.tokens_reported or 0, metrics)


@cache
def _steps_for_equal_time(
    plan: ClusterPlan, failures: FailureModel, settings: RunSettings, parameters: int, budget_steps: int
) -> int:
    """Return the run length with which a cost-only run has its final model within `budget_steps` step times."""
    while True:
        outcome = in_cluster(counting_run(settings, parameters, 1), plan, failures).run()
        taken = math.floor(outcome.virtual_seconds / plan.step(failures.step_seconds))
        if taken <= budget_steps:
            return settings.steps
        settings = replace(settings, steps=min(settings.steps - 1, math.ceil(settings.steps * budget_steps / taken)))


def _steps_for_equal_tokens(
    plan: ClusterPlan, failures: FailureModel, settings: RunSettings, task: Task
) -> tuple[int, int]:
    """Return T with which this cluster merges as many tokens as a healthy one in `settings.steps`, and that number.

    Found by cost-only runs: failures depend on the seed and not on the training. SettingError if the run would be too
    long.
    """
    cut = version_zero(settings, task).plan

    def merged(plan: ClusterPlan, failures: FailureModel, steps: int) -> int:
        chosen = replace(settings, steps=steps)
        counted = counting_run(chosen, cut.parameters, batch_tokens(task.settings), fragments=cut.P)
        return in_cluster(counted, plan, failures).run().metrics.tokens_merged or 0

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
    return above, wanted
