"""Benchmarks of a live run, with the broker, the syncer and the learners as local processes."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Iterable
from dataclasses import asdict
from statistics import fmean, median
from typing import Any, Literal

from decoupled_diloco.common.errors import DilocoError
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.common.tensors.fragments import ALIGN

from .link import Link
from .processes import Processes
from .result import Result
from .settings import WIDTH, LiveBench
from .timing import cpu_seconds, loopback_bytes, loopback_seconds

CYCLE_STEPS = 20
"""H: steps in which the whole model is synchronized once."""
LOOPBACK_BYTES = 2**28
"""Size of the transfer that measures the loopback bandwidth."""
INT4_BYTES = CODECS["int4"].most_bytes(2 * ALIGN) / (2 * ALIGN)


class LiveRun(Processes):
    """A broker, a syncer and learners, inside a `with` block. With a `link`, the last learner is at its far end."""

    def __init__(self, plan: LiveBench, loop: Literal["sync", "stall", "run"], link: Link | None = None) -> None:
        super().__init__()
        self._plan, self._loop = plan, loop
        self._link = link
        self.names = [f"learner-{i}" for i in range(plan.learners)]

    def start_all(self) -> None:
        plan = self._plan
        host = self._link.near_host if self._link else "127.0.0.1"
        options = ("--host", host, "--insecure") if self._link else ()
        self.broker, port = self.start_broker("broker", *options)
        self._address = f"tcp://{host}:{port}"
        # A merge without the slowest learner is no synchronization, and would hide the cost of that learner's link.
        quorum = plan.learners if self._loop == "sync" else 1
        overlap = min(2, max(1, plan.fragments - 1))
        self.syncer = self.start_diloco(
            "syncer",
            *("--log-file", self.folder / "syncer.jsonl"),
            "syncer",
            *("--broker", self._address),
            "--own-model",
            *("--run", "bench"),
            *("--dir", self.folder / "run"),
            *("--steps", 10**9),
            *("--checkpoint-every", 0),
            *("--fragments", plan.fragments),
            *("--flatten-gain", plan.flatten_gain),
            *("--quorum", quorum),
            *("--overlap", overlap),
            *("--sync-every", max(CYCLE_STEPS, plan.fragments)),
        )
        for name in self.names:
            self.start_learner(name, self._loop)

    def start_learner(self, name: str, loop: str) -> None:
        options = json.dumps(asdict(self._plan))
        arguments = (os.getpid(), self.folder, name, self._address, loop, options)
        prefix = self._link.far_prefix if self._link and name == self.names[-1] else ()
        self.start(name, "diloco_lab.benchmarks.live_learner", *arguments, prefix=prefix)

    def min_contributors(self) -> int:
        """Return the fewest learners in any merge so far, according to the syncer's log."""
        *lines, _unfinished = (self.folder / "syncer.jsonl").read_bytes().split(b"\n")
        merges = [event for event in map(json.loads, lines) if event["event"] == "merged"]
        return min((int(merge["contributors"]) for merge in merges), default=0)

    def stages(self, *stages: str) -> None:
        for stage in stages:
            self.meet(stage, self.names)


def bench_sync(plan: LiveBench, link: Link | None = None) -> Result:
    """Measure full synchronizations by learners that do not train. Raises DilocoError if a process exits early."""
    parameters = plan.million * WIDTH**2
    carried = INT4_BYTES * parameters * (3 * plan.learners + 1)  # each delta and each update to and from the broker
    floor = loopback_seconds(LOOPBACK_BYTES) * carried / LOOPBACK_BYTES
    with LiveRun(plan, "sync", link) as run:
        run.start_all()
        run.stages("joined", "warm")
        before = cpu_seconds(run.syncer), cpu_seconds(run.broker), loopback_bytes()
        rows = run.gather("done", run.names)
        after = cpu_seconds(run.syncer), cpu_seconds(run.broker), loopback_bytes()
        min_contributors = run.min_contributors()
    syncs, passed = fmean(row["syncs"] for row in rows), fmean(row["seconds"] for row in rows)
    _check_syncs(syncs, plan)
    syncer, broker, sent = (new - old for new, old in zip(after, before, strict=True))
    ns = {
        "syncer": syncer,
        "broker": broker,
        "learner_network_thread": fmean(row["link"] for row in rows),
        "session_step": fmean(row["inside"] for row in rows),
    }
    ns = {name: round(seconds / syncs / parameters * 1e9, 2) for name, seconds in ns.items()}
    metrics = {
        "parameters": parameters,
        "learners": plan.learners,
        "fragments": plan.fragments,
        "flatten_gain": plan.flatten_gain,
        "seconds_per_sync": round(passed / syncs, 4),
        "blocked_seconds": round(fmean(row["inside"] for row in rows) / syncs, 4),
        "min_contributors": min_contributors,
        "floor_seconds": round(floor, 4),
        "ns_per_parameter": ns,
        "loopback_mb_per_sync": round(sent / syncs / 1e6, 1),
        "floor_mb": round(carried / 1e6, 1),
    }
    return Result(
        bench="sync",
        title=f"one synchronization of {plan.million} million parameters, {_size(plan)}",
        metrics=metrics,
        columns=("metric", "value", "meaning"),
        rows=[
            (
                "seconds",
                f"{metrics['seconds_per_sync']:.3f}",
                f"floor: {floor:.3f}, the same bytes over one connection",
            ),
            ("MB over loopback", f"{metrics['loopback_mb_per_sync']}", f"all processes. floor: {carried / 1e6:.1f}"),
            ("syncer", f"{ns['syncer']}", "CPU ns per parameter: validate, merge, flatten, encode"),
            ("broker", f"{ns['broker']}", "CPU ns per parameter: forward"),
            ("network thread", f"{ns['learner_network_thread']}", "CPU ns per parameter, per learner: encode, decode"),
            ("session.step()", f"{ns['session_step']}", "ns per parameter for which a learner's training is stalled"),
        ],
    )


def bench_stall(plan: LiveBench) -> Result:
    """Measure how much a run slows training, relative to training alone. Raises DilocoError."""
    with LiveRun(plan, "stall") as run:
        run.start_all()
        run.stages("built", "alone", "joined", "together", "left")
        rows = run.gather("done", run.names)
    fast = rows[:-1] if plan.slow_ms else rows

    def mean(name: str, among: Iterable[dict[str, Any]] = fast) -> float:
        return fmean(row[name] for row in among)

    _check_syncs(mean("syncs_per_step"), plan)
    inside = mean("inside") / mean("syncs_per_step")
    metrics = {
        "parameters": plan.million * WIDTH**2,
        "learners": plan.learners,
        "fragments": plan.fragments,
        "slow_ms": plan.slow_ms,
        "step_seconds_alone": round(mean("alone"), 5),
        "step_seconds": round(mean("together"), 5),
        "slower_s_per_cycle": round(CYCLE_STEPS * (mean("together") - mean("alone")), 4),
        "session_s_per_cycle": round(CYCLE_STEPS * mean("inside"), 4),
        "syncs_per_cycle": round(CYCLE_STEPS * mean("syncs_per_step"), 3),
        "copy_out_and_in_seconds": round(mean("copy"), 5),
        "session_copies": round(inside / mean("copy"), 2),
        "tokens_per_second_share": round(_speed(rows, "together") / _speed(rows, "alone"), 4),
    }
    meanings = {
        "step_seconds_alone": "mean step time of the concurrent loops without a run",
        "step_seconds": "mean step time of the same loops in a run",
        "slower_s_per_cycle": f"extra seconds per {CYCLE_STEPS} steps: the cost of the run. floor: 0",
        "session_s_per_cycle": f"seconds in session.step() per {CYCLE_STEPS} steps",
        "syncs_per_cycle": f"full synchronizations per {CYCLE_STEPS} steps; planned: 1",
        "session_copies": "session.step() time per synchronization, relative to copying the model out and in. floor: 1",
        "tokens_per_second_share": "total tokens per second, relative to the same loops alone. floor: 1",
    }
    return Result(
        bench="stall",
        title=f"training {plan.million} million parameters in a run, {_size(plan)}",
        metrics=metrics,
        columns=("metric", "value", "meaning"),
        rows=[(name, f"{metrics[name]}", meaning) for name, meaning in meanings.items()],
    )


def bench_join(plan: LiveBench) -> Result:
    """Measure how long a new learner takes to join a run in progress. Raises DilocoError."""
    size = 4 * plan.million * WIDTH**2
    floor = loopback_seconds(size)
    with LiveRun(plan, "run") as run:
        run.start_all()
        run.gather("running", run.names)
        run.start_learner("late", "late")
        (row,) = run.gather("done", ["late"])
    seconds = median(row["join_seconds"])
    metrics = {
        "parameters": plan.million * WIDTH**2,
        "learners": plan.learners,
        "join_seconds": round(seconds, 3),
        "each": [round(each, 3) for each in row["join_seconds"]],
        "floor_seconds": round(floor, 4),
    }
    return Result(
        bench="join",
        title=f"joining a run of {plan.million} million parameters with {plan.learners} learners",
        metrics=metrics,
        columns=("metric", "value", "meaning"),
        rows=[
            ("seconds", f"{seconds:.2f}", "from calling join() until the full model has arrived; median of 3"),
            ("floor", f"{floor:.3f}", f"{size / 1e6:.0f} MB over one connection on loopback"),
        ],
    )


def _check_syncs(syncs: float, plan: LiveBench) -> None:
    if not syncs or math.isnan(syncs):
        raise DilocoError(f"no fragment was merged in {plan.seconds:g} s; raise --seconds or lower --million")


def _speed(rows: list[dict[str, float]], name: str) -> float:
    """Return the combined steps per second of all learners."""
    return sum(1 / row[name] for row in rows)


def _size(plan: LiveBench) -> str:
    return f"{plan.learners} learners, {plan.fragments} fragments"
