"""Do learners that share a job end with the model that one machine would have produced?

Unlike the suites of catalogue.py, this one tunes nothing: each job keeps its script's learning rate and its length in
epochs. The learners and the syncer are the production code with default settings, on the virtual network.
"""

from __future__ import annotations

import copy
import json
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Any, Literal, NamedTuple

import torch
from decoupled_diloco.common.config import SHORTEST, RunSettings, SyncerConfig
from decoupled_diloco.common.data.job import Job
from decoupled_diloco.learner.data.row_division import row_limit_of
from decoupled_diloco.learner.model.layout import layout_of
from decoupled_diloco.learner.model.local_model import LocalModel
from decoupled_diloco.learner.state.identity import Identity, Script
from decoupled_diloco.monitor.plan.request import Machine, parse_machines
from decoupled_diloco.syncer.model.global_model import GlobalModel
from decoupled_diloco.syncer.protocol.admission import plan_for
from decoupled_diloco.syncer.protocol.fragment_store import FragmentStore
from decoupled_diloco.syncer.rounds.rounds import Rounds
from torch import nn
from torch.utils.data import BatchSampler, DataLoader, RandomSampler

from ..simulator.learners import incarnation_of
from ..simulator.network import TERM, NetworkPath, VirtualNetwork
from ..simulator.scripts import ScriptedLearner
from .jobs import Problem, TrainingJob

Method = Literal["alone", "half", "control", "default", "steps", "shortest", "momentum"]
"""alone: the script without a run. half: the same with half of each batch, which is the work of one of two learners.
control: one machine with the rows of one learner, and a batch size of its own. The others are runs with `SETTINGS`."""
SETTINGS: Mapping[Method, Mapping[str, Any]] = {
    "default": {},
    "steps": {"divide": "steps"},
    "shortest": {"sync_every": SHORTEST},
    "momentum": {"outer_lr": 0.7, "outer_momentum": 0.4},
}
MICRO_BATCH_SECONDS, STEP_JITTER = 0.5, 0.05
FAST_STEP_SECONDS = 0.02
"""The duration of a learner's step in a trial with a round trip, as on a GPU."""
NEAR_LATENCY_SECONDS = 1e-4
INT4_BYTES = 0.52
EVALUATION_BATCH = 125


class Trial(NamedTuple):
    """One training run of the suite."""

    job: str
    method: Method
    learners: int
    seed: int
    batch_size: int | None = None
    """The batch size of a control, if it is not the script's."""
    round_trip_steps: int | None = None
    """The round trip to the hub, in a learner's steps, which then take FAST_STEP_SECONDS. If None, steps are so long
    that merges take no time."""
    far_learners: int | None = None
    """How many learners have that round trip, if not all of them."""
    transfer_steps: int | None = None
    """The steps that each learner's link needs to carry one delta of the whole model, if its rate is limited."""


class Result(NamedTuple):
    loss: float
    """Held-out loss of the final model."""
    steps: int
    """Optimizer steps of the busiest learner."""
    rows: float | None = None
    """The rows of the busiest learner, as a fraction of the script's."""
    initial_loss: float | None = None
    """Held-out loss before training. Only the trial alone measures it."""
    virtual_seconds: int | None = None
    """The duration of a run, in which a micro-batch takes MICRO_BATCH_SECONDS unless the trial has a round trip."""
    bytes_sent: int | None = None
    """The payloads on all learners' links, in both directions."""
    merged_share: float | None = None
    """The share of all learners' rows that was merged, according to the syncer."""
    sync_every: int | None = None
    """The sync interval at the end of the run."""


def train(job: TrainingJob, trial: Trial, text: Path | None = None) -> Result:
    """Run one trial. Raises SettingError if the job's data is unavailable."""
    if trial.method == "control":
        batch_size = trial.batch_size or job.batch_size
        job = replace(job, batch_size=batch_size, steps=job.steps * job.batch_size // (trial.learners * batch_size))
    torch.manual_seed(trial.seed)
    problem = job.problem(job.steps * job.batch_size // job.epochs, text)
    initial_loss = held_out_loss(problem) if trial.method == "alone" else None
    problem.model.train()
    if trial.method in ("alone", "control"):
        _train_alone(job, problem, job.batch_size)
        return Result(held_out_loss(problem), job.steps, 1 / trial.learners, initial_loss)
    if trial.method == "half":
        _train_alone(job, problem, job.batch_size // 2)
        return Result(held_out_loss(problem), job.steps, 0.5)
    return _train_together(job, problem, trial)


def held_out_loss(problem: Problem) -> float:
    problem.model.eval()
    with torch.no_grad():
        batches = zip(*(torch.split(each, EVALUATION_BATCH) for each in problem.held_out), strict=True)
        total = sum(float(problem.loss(problem.model, batch)) * len(batch[0]) for batch in batches)
    return round(total / len(problem.held_out[0]), 4)


def optimizer_for(job: TrainingJob, model: nn.Module) -> torch.optim.Optimizer:
    return job.optimizer([parameter for parameter in model.parameters() if parameter.requires_grad])


def train_step(problem: Problem, optimizer: torch.optim.Optimizer, rows: list[int], lr: float) -> float:
    loss = problem.loss(problem.model, tuple(each[rows] for each in problem.train))
    torch.autograd.backward(loss)
    nn.utils.clip_grad_norm_(problem.model.parameters(), 1.0, foreach=True)
    for group in optimizer.param_groups:
        group["lr"] = lr
    optimizer.step()
    optimizer.zero_grad()
    return loss.item()


def _train_alone(job: TrainingJob, problem: Problem, rows_per_step: int) -> None:
    optimizer = optimizer_for(job, problem.model)
    batches = BatchSampler(RandomSampler(problem.train[0]), job.batch_size, drop_last=False)
    for step, rows in enumerate(rows for _ in range(job.epochs) for rows in batches):
        train_step(problem, optimizer, rows[:rows_per_step], job.rate(step / job.steps))


def _train_together(job: TrainingJob, problem: Problem, trial: Trial) -> Result:
    """Train `problem.model` as the first learner of a run, which leaves the final weights in it."""
    dataset = problem.train[0]
    micro_batch_seconds = MICRO_BATCH_SECONDS
    if trial.round_trip_steps is not None:
        micro_batch_seconds = FAST_STEP_SECONDS * trial.learners / job.accumulation_steps

    def script(optimizer: torch.optim.Optimizer, me: ScriptedLearner) -> None:
        session = me.session
        jitter = Random(session.data_seed)
        micro_batch = job.batch_size // job.accumulation_steps
        row_numbers: Any = range(len(dataset))
        for micro_batches in session.steps(DataLoader(row_numbers, micro_batch, shuffle=True)):
            rows = torch.cat(micro_batches).tolist()  # one pass gives the same gradient, sooner
            loss = train_step(problem._replace(model=me.model), optimizer, rows, session.learning_rate(job.rate))
            me.spend(len(rows) / micro_batch * micro_batch_seconds * (1 + jitter.uniform(-STEP_JITTER, STEP_JITTER)))
            session.step(tokens=len(rows), loss=loss)

    settings, layout = RunSettings(seed=trial.seed, **SETTINGS[trial.method]), layout_of(problem.model)
    plan = plan_for(layout, settings)
    local = LocalModel(problem.model, plan)
    initial = GlobalModel.from_version_zero(
        plan, settings, list(map(local.vector, plan.fragments)), local.static_bytes()
    )
    config = SyncerConfig(settings=settings, task=None, directory=Path(), learners=trial.learners, open_length=True)
    rounds = Rounds(settings, [fragment.parameters for fragment in plan.fragments], TERM)
    network = VirtualNetwork(config, rounds, FragmentStore(initial, TERM), _path_of(job, trial, problem.model))
    declared = Job(
        epochs=job.epochs, dataset_size=len(dataset), batch_size=job.batch_size, accumulation=job.accumulation_steps
    )
    script_info = Script(declared, row_limit=row_limit_of(declared, problem.model, ranks=1))
    learners = []
    for number in range(trial.learners):
        name, model = f"learner-{number + 1}", copy.deepcopy(problem.model) if number else problem.model
        incarnation, optimizer = incarnation_of(trial.seed, name, 1), optimizer_for(job, model)
        me = Identity(run=settings.run, name=name, incarnation=incarnation, layout=layout, script=script_info)
        learners.append(ScriptedLearner(network, me, partial(script, optimizer), model, optimizer))
        network.at(0.0, learners[-1].link.start)
    network.run()
    tokens = rounds.accounts.ledger.total()
    return Result(
        loss=held_out_loss(problem),
        steps=max(learner.session.local_steps for learner in learners),
        rows=round(max(learner.session.adapter.tokens for learner in learners) / (job.steps * job.batch_size), 3),
        virtual_seconds=round(network.now),
        bytes_sent=sum(learner.link.up.bytes + learner.link.down.bytes for learner in learners),
        merged_share=round(tokens.merged / tokens.reported, 3),
        sync_every=rounds.clock.schedule.H,
    )


def _path_of(job: TrainingJob, trial: Trial, model: nn.Module) -> NetworkPath:
    """Return the learners' links: those of the job, with the trial's round trip and rate."""
    machines = {f"learner-{number}": each for number, each in parse_machines(job.machines, trial.learners).items()}
    path = NetworkPath(megabit=job.link_mbit, machines=machines)
    if trial.round_trip_steps is None:
        return path
    if trial.transfer_steps:
        parameters = sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad)
        path = replace(path, megabit=parameters * INT4_BYTES * 8e-6 / (trial.transfer_steps * FAST_STEP_SECONDS))
    round_trip_seconds = trial.round_trip_steps * FAST_STEP_SECONDS
    if trial.far_learners is None:
        return replace(path, latency_seconds=max(NEAR_LATENCY_SECONDS, round_trip_seconds / 2))
    far_machine = Machine(rtt_ms=1000 * round_trip_seconds)
    far = {f"learner-{trial.learners - number}": far_machine for number in range(trial.far_learners)}
    return replace(path, latency_seconds=NEAR_LATENCY_SECONDS, machines=machines | far)


def append_result(file: Path, trial: Trial, result: Result) -> None:
    """Add a row to a file that `read_results` reads."""
    row = trial._asdict() | result._asdict()
    with file.open("a") as lines:
        print(json.dumps({name: value for name, value in row.items() if value is not None}), file=lines)


def read_results(file: Path) -> dict[Trial, Result]:
    """Read a JSON Lines file in which each row has the fields of a trial and of its result."""
    rows = map(json.loads, file.read_text().splitlines())
    return {Trial(*map(row.get, Trial._fields)): Result(*map(row.get, Result._fields)) for row in rows}


def improvement_table(results: Mapping[Trial, Result]) -> str:
    """Return a Markdown table of how far each method lowers the loss, as a share of how far the script does alone."""
    runs: defaultdict[tuple[str, int], list[tuple[float, ...]]] = defaultdict(list)
    for trial, result in results.items():
        alone = results.get(Trial(trial.job, "alone", 1, trial.seed))
        if trial.method in ("default", "steps", "half") and alone is not None and alone.initial_loss and result.rows:
            job = f"{trial.job}, --divide steps" if trial.method == "steps" else trial.job
            if trial.round_trip_steps is not None:
                job += f", round trip of {trial.round_trip_steps} steps"
            runs[job, trial.learners].append((alone.initial_loss, alone.loss, result.loss, result.rows))
    lines = [
        "| Job | Learners | Seeds | Before | Alone | Final | Improvement | Rows of the busiest |",
        "|---|---|---|---|---|---|---|---|",
    ]
    for (job, learners), seeds in sorted(runs.items()):
        before, lone, final, rows = map(fmean, zip(*seeds, strict=True))
        losses = f"{before:.3f} | {lone:.3f} | {final:.3f} | {(before - final) / (before - lone):.1%}"
        label = "control" if learners == 1 else learners
        lines.append(f"| {job} | {label} | {len(seeds)} | {losses} | {rows:.0%} |")
    return "\n".join(lines)
