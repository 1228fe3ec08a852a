"""`diloco-lab race`: this project against DDP and torchft, in real time."""

from __future__ import annotations

import math
from functools import partial
from pathlib import Path

import click
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.process.stdio import echo

from ..benchmarks.race.trials import FULL_STEPS, INTERVALS, METHODS, SITUATIONS, TUNING_SEED, OuterStep, Tuning

STEPS_MULTIPLE = math.lcm(*INTERVALS)


@click.command()
@click.option(
    "--method",
    "methods",
    type=click.Choice(list(METHODS)),
    multiple=True,
    default=tuple(METHODS),
    help="Repeatable. Defaults to all. The control, alone, always runs.",
)
@click.option(
    "--situation",
    "situations",
    type=click.Choice(list(SITUATIONS)),
    multiple=True,
    default=tuple(SITUATIONS),
    help="Repeatable. Defaults to all.",
)
@click.option(
    "--seed",
    "seeds",
    type=click.IntRange(TUNING_SEED + 1),
    multiple=True,
    default=(11, 12, 13),
    show_default=True,
    help="Repeatable.",
)
@click.option(
    "--steps",
    type=click.IntRange(1),
    default=FULL_STEPS,
    show_default=True,
    help=f"Length of the job, a multiple of {STEPS_MULTIPLE}.",
)
@click.option(
    "--cut",
    type=click.FloatRange(1),
    default=4.0,
    show_default=True,
    help="Cut a run that trains this many times as long as one machine.",
)
@click.option(
    "--torchft",
    type=(click.FloatRange(0), click.FloatRange(0, 1), click.IntRange(2), click.IntRange(0), click.FloatRange(0, 1)),
    metavar="LR MOMENTUM INTERVAL DELAY ALPHA",
    help="Use this outer step for torchft instead of tuning it.",
)
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    default="compare",
    show_default=True,
    help="Folder for the results.",
)
def race(
    *,
    methods: tuple[str, ...],
    situations: tuple[str, ...],
    seeds: tuple[int, ...],
    steps: int,
    cut: float,
    torchft: tuple[float, float, int, int, float] | None,
    out: Path,
) -> None:
    """Race DDP and torchft on two emulated machines.

    Each method trains the same job on a fast link, on a slow link, with a slow machine, and with a machine that is
    killed. This takes about two hours, and needs torchft and an idle Linux machine. Results are appended to
    OUT/race.jsonl, so the same command resumes after an interruption. The table and the plot beside it are replaced,
    and show the runs that this command selects.

    Example: diloco-lab race --method decoupled --situation kill --seed 11
    """
    if steps % STEPS_MULTIPLE:
        raise SettingError(f"--steps {steps} would end between synchronizations; use a multiple of {STEPS_MULTIPLE}")
    if set(methods) == {"torchft-balanced"} and "slow-machine" not in situations:
        raise SettingError("torchft-balanced races only with a slow machine; add --situation slow-machine")
    tuned = _fixed_tuning(torchft, steps) if torchft else None

    from decoupled_diloco.common.files import write_text

    from ..benchmarks.race.report import brief_table, figure, notes, table
    from ..benchmarks.race.runner import Race, check_requirements, run_trial
    from ..experiments.plots import save

    check_requirements(methods)
    results = Race(out / "race.jsonl", partial(run_trial, out / "race-last-trial")).run(
        methods=list(dict.fromkeys(methods)),
        situations=list(dict.fromkeys(situations)),
        seeds=list(dict.fromkeys(seeds)),
        steps=steps,
        cut=cut,
        tuned=tuned,
    )
    report = f"{table(results)}\n\n{notes(results)}"
    echo(report)
    write_text(out / "race.md", f"{report}\n\n{brief_table(results)}\n")
    save(figure(results), out / "race.png")
    echo(f"saved race.jsonl, race.md and race.png in {out}", err=True)


def _fixed_tuning(values: tuple[float, float, int, int, float], steps: int) -> Tuning:
    lr, momentum, interval, delay, alpha = values
    if interval % 2 or steps % interval:
        raise SettingError(f"torchft cannot use an interval of {interval}; use an even divisor of --steps")
    if delay >= interval // 2:
        raise SettingError(f"torchft cannot use a delay of {delay} steps; use less than half of the interval")
    outer = OuterStep(lr=lr, momentum=momentum, sync_every=interval, delay=delay, alpha=alpha)
    return Tuning(slow_link=outer, fast_link=outer)
