"""What does it cost if a merge lasts many steps? The jobs of same_job.py, with steps as short as a GPU's."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean

from .same_job import Result, Trial

CASES = tuple(
    Trial(job, "default", learners, seed=0, round_trip_steps=round_trip, far_learners=far, transfer_steps=transfer)
    for job, learners, round_trip, far, transfer in (
        ("cnn-adam", 2, 8, None, None),
        ("cnn-adam", 2, 24, None, None),
        ("cnn-adam", 3, 8, 2, None),
        ("lora", 2, 8, None, None),
        ("lora", 4, 8, None, None),
        ("lora", 2, 0, None, 48),
        ("lora", 2, 8, 1, None),
        ("pretraining-muon", 4, 8, None, None),
        ("pretraining-adamw", 2, 8, None, None),
        ("pretraining-adamw", 8, 8, None, None),
        ("pretraining-adamw", 4, 8, 2, None),
    )
)


def trials(seeds: Sequence[int]) -> list[Trial]:
    """Return each case and its two controls, for each seed. Cases with the same control share it."""
    cases = [case._replace(seed=seed) for seed in seeds for case in CASES]
    return list(dict.fromkeys(trial for case in cases for trial in (_alone(case), _without_delay(case), case)))


def table(results: Mapping[Trial, Result], earlier: Mapping[Trial, Result] | None = None) -> str:
    """Return a Markdown table of each case's mean loss, relative to that of the script alone.

    Args:
        results: The results of `trials`.
        earlier: The results of the same cases and seeds with version 0.9.0, for two more columns.
    """
    seeds = sorted({trial.seed for trial in results})
    versions = {"": results} if earlier is None else {"": results, ", 0.9.0": earlier}
    header = ["Job", "Learners", "Link", "No delay"]
    header += [f"{column}{suffix}" for suffix in versions for column in ("Loss", "Merged")]
    rows = [header, ["---"] * len(header)]
    for case in CASES:
        seeded = [case._replace(seed=seed) for seed in seeds]
        alone = fmean(results[_alone(trial)].loss for trial in seeded)
        without_delay = fmean(results[_without_delay(trial)].loss for trial in seeded)
        row = [case.job, str(case.learners), _describe_link(case), f"{without_delay / alone - 1:+.1%}"]
        for version in versions.values():
            loss = fmean(version[trial].loss for trial in seeded)
            merged_share = fmean(version[trial].merged_share or 0.0 for trial in seeded)
            row += [f"{loss / alone - 1:+.1%}", f"{merged_share:.0%}"]
        rows.append(row)
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def _alone(case: Trial) -> Trial:
    return Trial(case.job, "alone", 1, case.seed)


def _without_delay(case: Trial) -> Trial:
    return Trial(case.job, case.method, case.learners, case.seed, round_trip_steps=0)


def _describe_link(case: Trial) -> str:
    if case.transfer_steps:
        return f"{case.transfer_steps} steps per model"
    round_trip = f"round trip of {case.round_trip_steps}"
    return round_trip if case.far_learners is None else f"{round_trip} for {case.far_learners}"
