"""`diloco-lab same-job`, `fast-steps`, `pretraining` and `scaling`: one machine against learners that share its job."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING

import click
from decoupled_diloco.cli.options_from_settings import Command
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.process.stdio import echo

if TYPE_CHECKING:
    from ..experiments.same_job import Result, Trial

_out_option = click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    default="compare",
    show_default=True,
    help="Folder for the results.",
)


def _seeds_option(*defaults: int) -> Callable[[Command], Command]:
    return click.option(
        "--seed",
        "seeds",
        type=click.IntRange(0),
        multiple=True,
        default=defaults,
        show_default=True,
        help="Repeatable.",
    )


@click.command("same-job")
@click.argument("names", nargs=-1, metavar="[JOB]...")
@click.option(
    "--learners", type=click.IntRange(2), multiple=True, default=(2, 4), show_default=True, help="Repeatable."
)
@_seeds_option(2, 3, 4)
@click.option(
    "--data", type=click.Path(exists=True, dir_okay=False, path_type=Path), help="Text for the GPT, LSTM and norm jobs."
)
@_out_option
@click.option("--half", is_flag=True, help="Add a control: one trainer that uses half of each batch.")
@click.option("--divide-steps", is_flag=True, help="Also train with --divide steps.")
@click.option(
    "--round-trip-steps",
    type=click.IntRange(0),
    help="Let steps take 20 ms, and a round trip to the hub this many steps. By default, merges take no time.",
)
def same_job(
    names: tuple[str, ...],
    learners: tuple[int, ...],
    seeds: tuple[int, ...],
    data: Path | None,
    out: Path,
    *,
    round_trip_steps: int | None,
    half: bool,
    divide_steps: bool,
) -> None:
    """Compare the final loss of one epoch on one machine, and shared by several learners.

    Each JOB (by default, all of them) is trained alone, and by several learners with default
    settings. Results are appended to OUT/same-job.jsonl, so the same command resumes after an interruption. It uses
    one core, and needs the huggingface and test-extras extras.

    Example: diloco-lab same-job minilm resnet --learners 4 --seed 2
    """
    from ..experiments.jobs import JOBS
    from ..experiments.same_job import Trial, improvement_table

    if unknown := set(names) - JOBS.keys():
        raise SettingError(f"there is no job named {min(unknown)}; choose from {', '.join(JOBS)}")
    if data is None and any(name.startswith(("gpt", "lstm", "norm")) for name in names or JOBS):
        raise SettingError("the GPT, LSTM and norm jobs need a text file; pass --data, or name other jobs")
    trials = []
    for seed, name in product(seeds, names or JOBS):
        trials.append(Trial(name, "alone", 1, seed))
        if half:
            trials.append(Trial(name, "half", 1, seed))
        trials += [Trial(name, "default", count, seed, round_trip_steps=round_trip_steps) for count in learners]
        if divide_steps:
            trials += [Trial(name, "steps", count, seed, round_trip_steps=round_trip_steps) for count in learners]
    echo(improvement_table(_train_missing(trials, out / "same-job.jsonl", data)))


@click.command("fast-steps")
@_seeds_option(21, 22, 23)
@_out_option
def fast_steps(seeds: tuple[int, ...], out: Path) -> None:
    """Measure what it costs if a merge takes many steps, as with GPUs on a home link.

    Four jobs of `same-job` are trained alone, by learners without a delay, and by far or thinly connected ones. This
    takes about 15 minutes per seed on one core, and needs the huggingface and test-extras extras. Results are appended
    to OUT/fast-steps.jsonl, so the same command resumes after an interruption.

    Example: diloco-lab fast-steps --seed 21
    """
    from ..experiments.fast_steps import table, trials

    echo(table(_train_missing(trials(seeds), out / "fast-steps.jsonl")))


@click.command()
@_seeds_option(31, 32, 33)
@_out_option
def pretraining(seeds: tuple[int, ...], out: Path) -> None:
    """Measure what 2, 4 and 8 learners are worth on a tuned pretraining job.

    A small transformer is trained with Muon and with AdamW: alone, by several learners, and by one machine with the
    rows of one learner. This takes about half an hour per seed on one core. Results are appended to
    OUT/pretraining.jsonl, so the same command resumes after an interruption. The plot is saved beside that file.

    Example: diloco-lab pretraining --seed 31
    """
    from ..experiments.plots import save
    from ..experiments.pretraining import figure, table, trials

    file = out / "pretraining.jsonl"
    results = _train_missing(list(trials(seeds)), file)
    echo(table(results))
    save(figure(results), file.with_suffix(".png"))


@click.command()
@_seeds_option(11, 12)
@_out_option
def scaling(seeds: tuple[int, ...], out: Path) -> None:
    """Compare eight learners with the script alone, on a larger pretraining job.

    The AdamW job of `pretraining` gets twice the width and 3.5 times the steps. Its learning rate is the best of three
    for the script alone, on the first seed. This takes about an hour on one core. Results are appended to
    OUT/scaling.jsonl, so the same command resumes after an interruption.

    Example: diloco-lab scaling --seed 11
    """
    from ..experiments.scaling import table, trials, tuning_trials

    file = out / "scaling.jsonl"
    tuning = _train_missing(tuning_trials(seeds[0]), file)
    best = min(tuning, key=lambda trial: tuning[trial].loss)
    echo(table(_train_missing(trials(best.job, seeds), file)))


def _train_missing(trials: Sequence[Trial], file: Path, data: Path | None = None) -> dict[Trial, Result]:
    """Return the results of `trials`, after training those that `file` lacks and appending them to it."""
    import torch

    from ..experiments.jobs import JOBS
    from ..experiments.same_job import append_result, read_results, train
    from ..experiments.scaling import LARGER_JOBS

    jobs = JOBS | LARGER_JOBS
    torch.set_num_threads(1)
    file.parent.mkdir(parents=True, exist_ok=True)
    results = read_results(file) if file.exists() else {}
    for number, trial in enumerate(trials, 1):
        if trial not in results:
            echo(f"training {number} of {len(trials)}: {trial}", err=True)
            results[trial] = train(jobs[trial.job], trial, data)
            append_result(file, trial, results[trial])
    return {trial: results[trial] for trial in trials}
