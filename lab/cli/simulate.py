"""`diloco-lab simulate`, `replay` and `compare`. Heavy modules are imported inside the commands."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, fields
from functools import partial
from pathlib import Path
from typing import Any

import click
from decoupled_diloco.cli.environment import EnvironmentCommand, EnvironmentGroup
from decoupled_diloco.cli.options_from_settings import AS_JSON, options_of, reject_options
from decoupled_diloco.common.config import (
    InnerOptimizerName,
    RunSettings,
    Settings,
    SyncerConfig,
    TaskSettings,
    setting,
)
from decoupled_diloco.common.errors import DilocoError, SettingError
from decoupled_diloco.common.printable import json_line
from decoupled_diloco.common.process.limits import usable_cores
from decoupled_diloco.common.process.loading import loading
from decoupled_diloco.common.process.stdio import echo
from decoupled_diloco.launcher.config import UpConfig

from ..simulator.settings import ClusterPlan, FailureModel, GoodputPlan, LinkModel
from .help_sections import GOODPUT_SECTIONS, RUN_SECTIONS

_DATA = options_of(UpConfig, "data")


@click.group(cls=EnvironmentGroup)
def simulate() -> None:
    """Simulate a cluster or a network without running it.

    All times are virtual seconds. Example: diloco-lab simulate goodput --chips 2400000 --learners 16
    """


@simulate.command(sections=GOODPUT_SECTIONS)
@options_of(GoodputPlan)
@click.option("--table", is_flag=True, help="Print only Table 1 of arXiv 2604.21428, next to this simulator's results.")
@click.option(
    "--sensitivity",
    is_flag=True,
    help="Print only how the results of --table change when each parameter is 25% lower or higher.",
)
@AS_JSON
@options_of(FailureModel)
def goodput(*, table: bool, sensitivity: bool, as_json: bool, **options: Any) -> None:
    """Estimate a cluster's goodput and uptime under chip failures.

    Goodput is the share of allocated chip time spent on useful steps; uptime is the share of time in which at least one
    learner steps. Three systems are compared: data-parallel without elasticity, elastic data-parallel, and decoupled
    learners.

    Example: diloco-lab simulate goodput --chips 1200000 --learners 8
    """
    from ..simulator import goodput as cluster
    from ..simulator import tables

    if table or sensitivity:
        reject_options(
            ("chips", "learners"), "cannot be combined with --table or --sensitivity, which use the paper's clusters"
        )
        if table and sensitivity:
            raise SettingError("--table and --sensitivity are mutually exclusive")
    plan, model = GoodputPlan.of(options), FailureModel.of(options)
    steps, seed = plan.steps(model), plan.seed
    if sensitivity:
        rows = cluster.sensitivity(model, steps=steps, seed=seed, on_progress=lambda what: echo(what, err=True))
        echo(json_line({"rows": rows}) if as_json else tables.sensitivity(rows))
    elif table:
        cells = cluster.table_1(model, steps=steps, seed=seed)
        worst = cluster.largest_difference(cells)
        echo(json_line({"cells": cells, "worst": worst}) if as_json else tables.table_1(cells, worst))
    else:
        outcomes = cluster.compare_systems(plan, model)
        metrics: dict[str, Any] = {
            system: {"goodput": round(o.goodput, 4), "uptime": round(o.uptime, 4)} for system, o in outcomes.items()
        }
        hours = round(steps * model.step_seconds / 3600, 1)
        failed = cluster.outages(model, plan) if model.site_failures_a_year else None
        result = {"chips": plan.chips, "learners": plan.learners, "seed": seed, "hours": hours, "site_outages": failed}
        echo(json_line(result | metrics) if as_json else tables.outcomes(plan, outcomes, hours, failed))


@simulate.command()
@options_of(LinkModel)
@click.option(
    "--table", is_flag=True, help="Print only Table 13 of arXiv 2604.21428, next to the closed-form estimates."
)
@AS_JSON
def bandwidth(*, table: bool, as_json: bool, **options: Any) -> None:
    """Compute the bandwidth needed for a target compute utilization, in Gbit/s.

    The published values come from closed forms that reproduce Table 13 of arXiv 2604.21428. The values for this system
    are derived from its message sizes, including broadcasts. They are reported for each direction of a learner's link,
    for the syncer and for the broker.

    Example: diloco-lab simulate bandwidth --sites 8 --codec-up int4
    """
    from ..simulator import bandwidth as network
    from ..simulator import tables

    if table:
        reject_options(
            (f.name for f in fields(LinkModel)), "cannot be combined with --table, which uses the paper's settings"
        )
        cells = network.table_13()
        echo(json_line({"cells": cells}) if as_json else tables.table_13(cells))
        return
    link = LinkModel.of(options)
    bits = network.bits_of(link.codec_up)
    published: dict[str, float] = {method: network.published(link, method, bits) for method in network.METHODS}
    ours = network.this_system(link)
    echo(json_line({"published": published, "this_system": ours}) if as_json else tables.link(link, published, ours))


@simulate.command("run", sections=RUN_SECTIONS)
@options_of(ClusterPlan)
@_DATA
@options_of(SyncerConfig, "tape")
@AS_JSON
@options_of(RunSettings, leave_out=("epochs",))
@options_of(TaskSettings)
@options_of(FailureModel, leave_out=("step_seconds",))
def run_cluster(*, data: Path | None, tape: Path | None, as_json: bool, **options: Any) -> None:
    """Simulate a full run in virtual time, in one process.

    Learners with different speeds, failures and slow links train a real model (or none, with --cost-only). Rounds,
    merges and adoption use the same code as `diloco up`. The same seed gives bit-identical results.

    Example: diloco-lab simulate run --learners 8 --slowest 2 --steps 240
    """
    with loading():
        from ..simulator import tables, virtual_run

    plan = ClusterPlan.of(options)
    if plan.cost_only:
        used = {"batch_sequences", "sequence_length"}
        unused = [f.name for f in fields(TaskSettings) if f.name not in used]
        reject_options(("data", *unused), "has no effect with --cost-only, which trains no model")
    failures = FailureModel.of({**options, "step_seconds": FailureModel.step_seconds})
    settings = RunSettings.of(options)
    result = virtual_run.run(
        plan,
        settings,
        TaskSettings.of(options),
        failures,
        data=data,
        tape=tape,
        on_progress=partial(progress_printer("step"), total=settings.steps),
    )
    echo(json_line(result) if as_json else tables.run(result))


@click.command(cls=EnvironmentCommand)
@click.argument("tape", type=click.Path(path_type=Path))
@_DATA
@click.option("--decisions", is_flag=True, help="Replay only the syncer's decisions, without training.")
@AS_JSON
def replay(tape: Path, data: Path | None, *, decisions: bool, as_json: bool) -> None:
    """Replay a recorded run and verify that it is bit-identical.

    TAPE is the folder of a run that was started with --tape, or the tape itself. The run is retrained as recorded, and
    each version is compared with the tape. Exits with code 2 at the first difference.

    Example: diloco-lab replay runs/my-run
    """
    from ..simulator import replay as again
    from ..simulator import tables
    from ..simulator.tape_reader import read_tape

    recorded = read_tape(tape)
    merges = sum(row["what"] == "merged" for row in recorded.syncer.rows)
    if decisions:
        verdict = again.replay_decisions(recorded)
    else:
        verdict = again.replay(recorded, data, partial(progress_printer("merge"), total=merges))
    echo(json_line(vars(verdict)) if as_json else tables.verdict(verdict))


def progress_printer(unit: str) -> Callable[..., None]:
    """Return a `(done, total)` callback that prints progress to standard error at most once per second."""
    shown_at = time.monotonic()

    def show(done: int, total: int) -> None:
        nonlocal shown_at
        if time.monotonic() - shown_at >= 1:
            shown_at = time.monotonic()
            echo(f"{unit} {done} of {total}", err=True)

    return show


@dataclass(frozen=True, kw_only=True)
class ComparePlan(Settings):
    """Size of one `diloco-lab compare`."""

    suite: str = "quick"
    """Name of a suite (see --list), or full for all of them."""
    inner_optimizer: InnerOptimizerName = "adamw"
    """Inner optimizer of all methods. With muon, results are written to SUITE-muon.*."""
    out: Path = Path("compare")
    """Folder for the results."""
    seeds: int = setting(0, at_least=0, at_most=1000)
    """Number of seeds per cell. 0 = the suite's own."""
    jobs: int = setting(0, at_least=0, at_most=1000)
    """Number of cells trained in parallel, one core each. 0 = all cores."""
    minutes: float = setting(0.0, at_least=0, at_most=10**6)
    """Minutes after which no further cell is started. 0 = no limit."""
    compile: bool = False
    """Use torch.compile, which needs a C++ compiler. It shortens the long suites, and changes only the rounding."""


@click.command(cls=EnvironmentCommand)
@options_of(ComparePlan)
@click.option("--list", is_flag=True, help="List the suites: question, size and core-hours of each.")
@_DATA
@AS_JSON
def compare(*, data: Path | None, as_json: bool, **options: Any) -> None:
    """Compare training methods on one model, seed by seed.

    A suite is a list of cells, each one training run, and of contrasts between them. Some suites first tune each
    cell's learning rate on a separate seed; the others, such as quick and defaults, use fixed rates. Each result is
    stored in OUT at once, so the same command resumes after an interruption. At the end, the command writes
    OUT/SUITE.csv, tables (SUITE.md) and a plot (SUITE.png).

    Example: diloco-lab compare --suite quick --jobs 4
    """
    from ..experiments import runner
    from ..experiments.analysis import differences, markdown
    from ..experiments.catalogue import SUITES, suite

    if options["list"]:
        rows = [
            {
                "suite": each.name,
                "asks": each.asks,
                "cells": len(each.cells),
                "seeds": each.seeds,
                "core_hours": each.core_hours,
            }
            for each in map(suite, SUITES)
        ]
        line = "{suite}: {asks} ({cells} cells, {seeds} seeds, about {core_hours:.1g} core-hours)"
        echo(json_line({"suites": rows}) if as_json else "\n".join(line.format(**row) for row in rows))
        return
    plan = ComparePlan.of(options)
    ends_at, reports, failed = time.monotonic() + 60 * (plan.minutes or math.inf), [], []
    for name in SUITES if plan.suite == "full" else [plan.suite]:
        wanted = suite(name).with_inner_optimizer(plan.inner_optimizer)
        seeds = plan.seeds or wanted.seeds
        results, untrained = runner.run(
            wanted,
            plan.out,
            data=data,
            seeds=seeds,
            jobs=plan.jobs or usable_cores(),
            minutes=(ends_at - time.monotonic()) / 60,
            report=lambda message: echo(message, err=True),
            compiled=plan.compile,
        )
        failed += untrained
        if any(results.missing(seeds)):
            echo(f"{wanted.name}: {results.remaining(seeds)}; the same command continues", err=True)
        if not results.rows:
            continue
        paths = runner.write(results, plan.out)
        found = [each.to_json() for each in differences(wanted, results.rows)]
        reports.append({"suite": wanted.name, "rows": results.rows, "differences": found})
        if not as_json:
            echo(markdown(wanted, results.rows))
            echo("written: " + ", ".join(map(str, paths)))
    if as_json:
        echo(json_line({"suites": reports} if plan.suite == "full" else reports[0] if reports else {}))
    if failed:
        raise DilocoError(f"{len(failed)} cells failed, the first is {failed[0]}; the other results are in {plan.out}")
