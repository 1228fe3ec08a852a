"""A virtual run: a syncer, its learners and their network in virtual time, and the resulting metrics."""

from __future__ import annotations

import copy
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from decoupled_diloco.common.config import HEARTBEAT_SECONDS, LearnerConfig, RunSettings, SyncerConfig, TaskSettings
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.net.messages import Delta, Keyframe, Message, Update
from decoupled_diloco.common.run.metrics import LearnerMetrics, RunMetrics
from decoupled_diloco.common.run.tape import TapeWriter
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.common.tensors.fragments import ALIGN, Layout, MergeKind, TensorSpec
from decoupled_diloco.learner.model.layout import layout_of
from decoupled_diloco.learner.model.local_model import LocalModel
from decoupled_diloco.learner.net.link import SessionLink
from decoupled_diloco.learner.state.mailbox import Joined
from decoupled_diloco.recipes.catalogue import make_task
from decoupled_diloco.recipes.task import Task
from decoupled_diloco.syncer.model.global_model import GlobalModel
from decoupled_diloco.syncer.protocol.admission import plan_for
from decoupled_diloco.syncer.protocol.fragment_store import FragmentStore
from decoupled_diloco.syncer.rounds.recording import open_tape
from decoupled_diloco.syncer.rounds.rounds import Rounds
from decoupled_diloco.syncer.status.run_metrics import learner_rows, run_metrics
from torch import nn

from .cost_only import CountingCore, CountingStore, CountingTrainee
from .learner_lifetimes import VirtualMember, members_of
from .learners import Population, TaskTrainee, Trainee
from .network import (
    LEAST_MERGE_SECONDS,
    POLL_SECONDS,
    TERM,
    NetworkPath,
    VirtualCore,
    VirtualNetwork,
    VirtualStorage,
    payload_bytes,
)
from .settings import ClusterPlan, FailureModel, batch_tokens

MAX_STRETCH = 40.0
"""Limit of a virtual run's length, as a multiple of its length without failures."""
ROUND_TRIPS = 10
"""Round trips added to that limit, for a latency longer than the run."""
MAX_HEARTBEAT_SECONDS = 2.5
"""Maximum heartbeat interval. Learners with long steps report every half step instead of every second, but often enough
not to count as lost.
"""
TraineeOf = Callable[[SessionLink, Joined], Trainee]


@dataclass(frozen=True)
class RunOutcome:
    """Result of a virtual run, at the moment when its final model exists."""

    metrics: RunMetrics
    learners: list[LearnerMetrics]
    model_hash: str
    virtual_seconds: float
    goodput: float
    """Share of the learners' allocated time, from the first step on, spent in useful steps at full size."""
    worked_seconds: float
    """Real seconds spent in inner steps."""
    real_seconds: float
    outliers: Sequence[str] = ()
    """The learners that were named as outliers at any time."""


@dataclass
class VirtualRun:
    """One run, from version 0 until every learner has the final model."""

    store: FragmentStore
    """Holds version 0."""
    trainee_of: TraineeOf
    members: Sequence[VirtualMember]
    path: NetworkPath = NetworkPath()
    tape: Path | None = None
    """Folder for the learners' tapes."""
    data_hash: str = ""
    """Hash of the learners' data."""
    horizon_seconds: float = math.inf
    """Virtual time after which an unfinished run fails."""
    on_progress: Callable[[int], None] = lambda _: None
    """Called with the global step at each heartbeat."""
    heartbeat_seconds: float = HEARTBEAT_SECONDS
    poll_seconds: float = POLL_SECONDS
    merge_seconds: float = LEAST_MERGE_SECONDS
    """Duration of a merge."""
    core: Callable[..., VirtualCore] = VirtualCore
    """Factory for the learners' cores."""
    size_of: Callable[[Message], int] = payload_bytes
    syncer_tape: TapeWriter | None = None
    storage: VirtualStorage | None = None
    kills: Sequence[tuple[float, float]] = ()
    """When the syncer is killed, and for how many seconds it stays away. Requires a `storage`."""

    def __post_init__(self) -> None:
        model = self.store.model
        sizes = [fragment.parameters for fragment in model.plan.fragments]
        self.rounds = Rounds(model.settings, sizes, TERM, self.syncer_tape)

    def run(self) -> RunOutcome:
        """Run to completion.

        Raises:
            SettingError: The learners cannot finish the run.
            Diverged: A model repeatedly became non-finite.
        """
        settings, began = self.store.model.settings, time.perf_counter()
        check_quorum(settings, len(self.members))
        config = SyncerConfig(
            settings=settings, task=None, broker="tcp://virtual:1", directory=Path(), data_hash=self.data_hash
        )
        network = VirtualNetwork(
            config,
            self.rounds,
            self.store,
            self.path,
            core=self.core,
            heartbeat_seconds=self.heartbeat_seconds,
            poll_seconds=self.poll_seconds,
            merge_seconds=self.merge_seconds,
            size_of=self.size_of,
            on_heartbeat=self._check,
            storage=self.storage,
        )
        for at, away_seconds in self.kills:
            network.at(at, partial(network.kill_syncer, away_seconds))
        self._population = Population(
            network,
            self.members,
            self.trainee_of,
            lambda name: LearnerConfig(broker="tcp://virtual:1", name=name, run=settings.run, tape=self.tape),
        )
        self._outcome: RunOutcome | None = None

        def finish() -> None:
            if self._outcome is not None:
                return
            self.rounds = network.rounds
            rounds = copy.copy(network.rounds)
            rounds.accounts = copy.deepcopy(rounds.accounts)
            rounds.accounts.ledger.close_all()
            metrics = run_metrics(rounds, network.syncer.status.sums, "finished")
            goodput, worked = self._population.goodput(), self._population.worked_seconds
            self._outcome = RunOutcome(
                metrics,
                learner_rows(rounds),
                network.syncer.end_of_run.model_hash,
                network.now,
                round(goodput, 4),
                worked,
                time.perf_counter() - began,
                sorted(network.outliers),
            )

        network.at_finish = finish
        try:
            network.run()
        finally:
            self._population.end()
        assert self._outcome is not None  # noqa: S101 the syncer ends only then, or with an error
        return self._outcome

    def _check(self, now: float, t: int) -> None:
        """Raise SettingError if no learner is left or the run takes too long. Called at each heartbeat."""
        if self._outcome is not None:
            return
        self.on_progress(t)
        steps, limited = self.store.model.settings.steps, math.isfinite(self.horizon_seconds)
        if not self._population.expected:
            within = f" within {self.horizon_seconds:,.0f} virtual seconds" if limited else ""
            raise SettingError(f"all learners have left at step {t} of {steps}, and none returns{within}")
        if now > self.horizon_seconds:
            raise SettingError(
                f"stopped at step {t} of {steps}, after {now:,.0f} virtual seconds: learners are absent too often "
                "(--absent, --quorum), or their network is too slow (--latency-seconds, --megabit)"
            )


def run(
    plan: ClusterPlan,
    settings: RunSettings,
    task_settings: TaskSettings,
    failures: FailureModel,
    *,
    data: Path | None = None,
    tape: Path | None = None,
    on_progress: Callable[[int], None] = lambda _: None,
) -> dict[str, Any]:
    """Simulate `plan` and return its metrics, including the losses on held-out part B if a model is trained."""
    torch.set_num_threads(1)
    check_quorum(settings, len(members_of(plan, failures, settings.seed, 0.0)))  # before a tape is started
    if plan.cost_only:
        counted = counting_run(settings, int(plan.params), batch_tokens(task_settings), tape=tape)
        return _metrics(in_cluster(counted, plan, failures, on_progress=on_progress).run()) | {"model_hash": ""}
    task = make_task(task_settings, data)
    model = task.model(settings.seed)
    task.optimizers(model)  # fails before a tape is started
    trained = training_run(settings, task, tape=tape)
    first = task.evaluate(model, "B", "full", settings.seed)
    outcome = in_cluster(trained, plan, failures, on_progress=on_progress).run()
    LocalModel(model, trained.store.model.plan).load_public(trained.store.model.public)
    last = task.evaluate(model, "B", "full", settings.seed)
    return _metrics(outcome) | {"val_loss_first": round(first, 6), "val_loss_last": round(last, 6)}


def training_run(settings: RunSettings, task: Task, *, tape: Path | None = None) -> VirtualRun:
    """Create a run that trains `task`. It has no members yet."""
    model = version_zero(settings, task)
    about: dict[str, Any] = {
        "task": task.settings.to_map(),
        "plan_digest": model.plan.digest,
        "data_hash": task.data.sha256,
    }
    return VirtualRun(
        FragmentStore(model, TERM),
        partial(TaskTrainee, task=task),
        (),
        tape=tape,
        data_hash=task.data.sha256,
        syncer_tape=_syncer_tape(model, tape, **about),
    )


def counting_run(
    settings: RunSettings, parameters: int, tokens_per_step: int, *, fragments: int = 0, tape: Path | None = None
) -> VirtualRun:
    """Create a run without a model. Messages have no payload, but are sized as for a model of `parameters`.

    `fragments` is P; 0 takes it from the settings.
    """
    P = fragments or settings.fragments or settings.default_fragments(parameters)
    layout = Layout(tuple(TensorSpec(name=f"{p}", shape=(ALIGN,), dtype="float32", merge="mean") for p in range(P)))
    plan, length = balanced_plan(layout, P), ALIGN * max(1, parameters // P // ALIGN)
    vectors = [torch.zeros(ALIGN, dtype=torch.float32, device="cpu") for _ in range(P)]
    model = GlobalModel.from_version_zero(plan, settings, vectors, b"")
    sizes: dict[type[Message], int] = {
        Delta: CODECS[settings.codec_up].most_bytes(length),
        Update: CODECS[settings.codec_down].most_bytes(length),
        Keyframe: 4 * length,
    }

    def size_of(message: Message) -> int:
        is_marker = isinstance(message, Delta) and message.is_marker
        return 0 if is_marker else sizes.get(type(message), 0)

    store = CountingStore(model, TERM)
    store.payload_bytes = {
        "delta_bytes": P * sizes[Delta],
        "update_bytes": P * sizes[Update],
        "model_bytes": P * sizes[Keyframe],
    }
    trainee_of = partial(CountingTrainee, tokens_per_step=tokens_per_step)
    return VirtualRun(
        store,
        trainee_of,
        (),
        core=partial(CountingCore, sizes),
        size_of=size_of,
        syncer_tape=_syncer_tape(model, tape),
    )


def in_cluster(
    run: VirtualRun, plan: ClusterPlan, failures: FailureModel, *, on_progress: Callable[[int], None] = lambda _: None
) -> VirtualRun:
    """Give `run` the learners and the network of `plan`. Raises SettingError if the settings conflict."""
    settings = run.store.model.settings
    step_seconds = plan.step(failures.step_seconds) * plan.slowest
    horizon = MAX_STRETCH * (settings.steps * step_seconds + ROUND_TRIPS * 2 * plan.latency_seconds)
    horizon += plan.outage_seconds + MAX_STRETCH * settings.steps * plan.storage_seconds
    if plan.storage_seconds or plan.kill_seconds:
        run.storage = VirtualStorage(plan.storage_seconds)
        run.kills = [(plan.kill_seconds, plan.outage_seconds)] if plan.kill_seconds else []
    run.members, run.horizon_seconds = members_of(plan, failures, settings.seed, horizon), horizon
    machines = {member.name: plan.machine(number) for number, member in enumerate(run.members, 1)}
    run.path = NetworkPath(latency_seconds=plan.latency_seconds, megabit=plan.megabit, machines=machines)
    model = run.store.model.plan
    fragment = (plan.params if plan.cost_only else model.parameters) / model.P
    run.merge_seconds = max(LEAST_MERGE_SECONDS, plan.merge_ns * 1e-9 * fragment)
    run.on_progress, run.heartbeat_seconds = (
        on_progress,
        min(MAX_HEARTBEAT_SECONDS, max(HEARTBEAT_SECONDS, step_seconds / 2)),
    )
    return run


def version_zero(
    settings: RunSettings, task: Task, merge: MergeKind = "rda", model: nn.Module | None = None
) -> GlobalModel:
    """Create the initial global model of a run.

    Args:
        settings: The run's settings.
        task: The task that defines the model.
        merge: "mean" uses the weighted mean for all tensors instead of RDA.
        model: The initial model. By default it is initialized from the seed.

    Raises:
        SettingError: The settings do not fit the task's model.
    """
    model = model or task.model(settings.seed)
    layout = layout_of(model, merge=dict.fromkeys(dict(model.named_parameters()), merge) if merge == "mean" else None)
    plan = plan_for(layout, settings)
    local = LocalModel(model, plan)
    vectors = [local.vector(fragment) for fragment in plan.fragments]
    return GlobalModel.from_version_zero(plan, settings, vectors, local.static_bytes())


def check_quorum(settings: RunSettings, learners: int) -> None:
    """Raise SettingError if this number of learners can never meet the quorum."""
    if settings.quorum > learners:
        raise SettingError(
            f"--quorum {settings.quorum} exceeds the {learners} learners, so nothing would ever be merged; lower "
            "--quorum or raise --learners"
        )


def _syncer_tape(model: GlobalModel, tape: Path | None, **about: Any) -> TapeWriter | None:
    sizes = [fragment.parameters for fragment in model.plan.fragments]
    return open_tape(tape, model.settings, sizes, term=TERM, **about)


def _metrics(outcome: RunOutcome) -> dict[str, Any]:
    names: tuple[str, ...] = (
        "run",
        "steps_total",
        "cycles",
        "merges",
        "tokens_reported",
        "tokens_merged",
        "tokens_lost",
        "useful_share",
        "uptime",
        "merge_participation",
        "bytes_up",
        "bytes_down",
    )
    names += ("sync_every", "sync_choice") if outcome.metrics.sync_choice else ()
    share = outcome.worked_seconds / outcome.real_seconds if outcome.real_seconds else 0.0
    return {name: getattr(outcome.metrics, name) for name in names} | {
        "learners": [learner.work() | {"merged_share": learner.merged_share} for learner in outcome.learners],
        "goodput": outcome.goodput,
        "model_hash": outcome.model_hash,
        "virtual_seconds": round(outcome.virtual_seconds, 3),
        "seconds": round(outcome.real_seconds, 3),
        "in_inner_steps": round(share, 4),
    }
