"""`diloco-lab same-job`: one machine against several learners, on jobs whose length is given in epochs."""

from __future__ import annotations

import json
from itertools import product
from pathlib import Path

import click
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.process.stdio import echo


@click.command("same-job")
@click.argument("names", nargs=-1, metavar="[JOB]...")
@click.option(
    "--learners", type=click.IntRange(2), multiple=True, default=(2, 4), show_default=True, help="Repeatable."
)
@click.option(
    "--seed", "seeds", type=click.IntRange(0), multiple=True, default=(2, 3, 4), show_default=True, help="Repeatable."
)
@click.option(
    "--data", type=click.Path(exists=True, dir_okay=False, path_type=Path), help="Text for the GPT and LSTM jobs."
)
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    default="compare",
    show_default=True,
    help="Folder for the results.",
)
@click.option("--unscaled", is_flag=True, help="Add a control without compensation or shared rows.")
@click.option("--half", is_flag=True, help="Add a control: one trainer that uses half of each batch.")
def same_job(
    names: tuple[str, ...],
    learners: tuple[int, ...],
    seeds: tuple[int, ...],
    data: Path | None,
    out: Path,
    *,
    unscaled: bool,
    half: bool,
) -> None:
    """Compare the final loss of one epoch on one machine, and shared by several learners.

    Each JOB (by default, all of them) is trained alone, and by several learners with default
    settings. Results are appended to OUT/same-job.jsonl, so the same command resumes after an interruption. It uses
    one core, and needs the huggingface and test-extras extras.

    Example: diloco-lab same-job minilm resnet --learners 4 --seed 2
    """
    import torch

    from ..experiments.jobs import JOBS
    from ..experiments.same_job import Trial, improvement_table, read_results, table, train

    if unknown := set(names) - JOBS.keys():
        raise SettingError(f"there is no job named {min(unknown)}; choose from {', '.join(JOBS)}")
    if data is None and any(name.startswith(("gpt", "lstm")) for name in names or JOBS):
        raise SettingError("the GPT and LSTM jobs need a text file; pass --data, or name other jobs")
    trials = []
    for seed, name in product(seeds, names or JOBS):
        trials.append(Trial(name, "alone", 1, seed))
        if half:
            trials.append(Trial(name, "half", 1, seed))
        for count in learners:
            trials.append(Trial(name, "default", count, seed))
            if unscaled:
                trials.append(Trial(name, "unscaled", count, seed))

    torch.set_num_threads(1)
    out.mkdir(parents=True, exist_ok=True)
    file = out / "same-job.jsonl"
    results = read_results(file) if file.exists() else {}
    for number, trial in enumerate(trials, 1):
        if trial not in results:
            echo(f"training {number} of {len(trials)}: {trial}", err=True)
            results[trial] = train(JOBS[trial.job], trial, data)
            with file.open("a") as lines:
                print(json.dumps(trial._asdict() | results[trial]._asdict()), file=lines)
    results = {trial: results[trial] for trial in trials}
    echo(table(results.items()) if unscaled else improvement_table(results))
