"""Injects a seeded schedule of faults into a run, one at a time, and measures what each of them costs."""

from __future__ import annotations

import random
import signal
import time
from collections.abc import Callable
from itertools import product
from typing import Any, NamedTuple

from decoupled_diloco.common.errors import DilocoError
from decoupled_diloco.common.net.messages import Who

from ..result import Result
from ..settings import ChaosBench
from .cluster import Cluster

SIGNALS = {"kill": signal.SIGKILL, "freeze": signal.SIGSTOP, "preempt": signal.SIGTERM}
ROLES = ("learner", "syncer", "broker", "redis")
COLUMNS = {
    "fault": "fault",
    "target": "target",
    "recovery_seconds": "recovery s",
    "merge_pause_seconds": "pause s",
    "tokens_trained": "tokens",
    "tokens_lost": "lost",
    "keyframes": "keyframes",
}


class Fault(NamedTuple):
    kind: str
    target: str
    delay_cycles: float
    """Training time before the fault. It is at least one cycle, which contains all the work that the fault can undo."""


def schedule(plan: ChaosBench) -> list[Fault]:
    """Return the faults for the plan's seed. Each combination of kind and role occurs once before any repeats."""
    chance, combinations = random.Random(plan.seed), list(product(SIGNALS, ROLES))
    faults: list[Fault] = []
    while len(faults) < plan.faults:
        for kind, role in chance.sample(combinations, len(combinations)):
            number = chance.randint(1, plan.learners) if role == "learner" else 1
            faults.append(Fault(kind, role if role == "redis" else f"{role}-{number}", chance.uniform(1, 2)))
    return faults[: plan.faults]


def bench_chaos(plan: ChaosBench, report: Callable[[str], None]) -> Result:
    """Run the schedule, after one period without a fault. The result's `violations` lists the broken invariants.

    Raises:
        DilocoError: The run could not be started.
    """
    rows: list[dict[str, Any]] = []
    with Cluster(plan) as cluster:
        report(f"starting Redis, a broker, a syncer and {plan.learners} learners")
        cluster.start_all()
        cluster.wait_for_cycle()
        history, stage = cluster.history, ""
        counts: list[dict[Who, int]] = [cluster.trained()]
        try:
            for number, fault in enumerate([Fault("none", "-", 1.0), *schedule(plan)]):
                stage = f"fault {number} of {plan.faults}: {fault.kind} {fault.target}" if number else "no fault"
                report(stage)
                rows.append(_inject(cluster, fault))
                counts.append(cluster.trained())
            report(stage := "finishing the run")
            cluster.wait_for_cycle()
            violations = list(history.ledger_violations(cluster.finish(), cluster.trained()))
        except DilocoError as error:
            violations = [f"{stage}: {error}"]
    violations += history.violations()
    for row, before, after in zip(rows, counts, counts[1:], strict=False):
        row["tokens_trained"] = sum(after.values()) - sum(before.values())
        row["tokens_lost"] = history.lost_tokens(before, after)
    note = "Recovery: from the end of the outage until new work of every learner is merged, or Redis is current. "
    note += "Pause: the longest time without a merge. "
    if history.missed:
        note += f"The observer missed {history.missed} messages, so lost tokens are upper bounds."
    elif not violations:
        note += f"None of {len(history.updates)} versions was lost or changed, and the ledger is exact."
    return Result(
        bench="chaos",
        title=f"{plan.learners} learners, {plan.million:g} million parameters, outages of {plan.outage_seconds:g} s",
        metrics={
            "seed": plan.seed,
            "faults": rows,
            "versions": sum(history.versions),
            "observer_missed": history.missed,
            "violations": violations,
        },
        columns=tuple(COLUMNS.values()),
        rows=[tuple(str(row[key]) for key in COLUMNS) for row in rows],
        note=note,
    )


def _inject(cluster: Cluster, fault: Fault) -> dict[str, Any]:
    plan, history = cluster.plan, cluster.history
    cluster.observe(fault.delay_cycles * plan.sync_every * plan.step_seconds)
    began, keyframes = time.monotonic(), len(history.keyframes)
    if fault.kind in SIGNALS:
        cluster.send(fault.target, SIGNALS[fault.kind])
    cluster.observe(plan.outage_seconds)
    restored, merges = time.monotonic(), sum(history.versions)
    if fault.kind == "freeze":
        cluster.send(fault.target, signal.SIGCONT)
    elif fault.kind in SIGNALS:
        cluster.launch(fault.target)
    if fault.target == "redis":
        cluster.until(lambda: int(cluster.status().get("merges") or 0) >= merges, "Redis to show the latest merges")
    else:
        cluster.wait_for_new_work()
    recovery = time.monotonic() - restored
    cluster.wait_for_cycle()
    return {
        "fault": fault.kind,
        "target": fault.target,
        "recovery_seconds": round(recovery, 1),
        "merge_pause_seconds": round(history.longest_pause(began, time.monotonic()), 1),
        "keyframes": len(history.keyframes) - keyframes,
    }
