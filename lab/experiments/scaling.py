"""Does the gap between eight learners and the script alone shrink in a larger job? Its trials and table."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from statistics import fmean

from .jobs import JOBS
from .same_job import Method, Result, Trial

WIDTH = 128
STEPS = 4200
"""Keeps the 20 tokens per parameter of the small job."""
RATES = (0.003, 0.006, 0.012)
LEARNERS = 8
LABELS: Mapping[Method, str] = {
    "alone": "the script alone",
    "default": "8 learners, defaults",
    "momentum": "8 learners, `--outer-lr 0.7 --outer-momentum 0.4`",
}

_SMALL = JOBS["pretraining-adamw"]
_LARGER = replace(_SMALL, problem=partial(_SMALL.problem, width=WIDTH), steps=STEPS)  # type: ignore[call-arg]
LARGER_JOBS = {f"pretraining-adamw-{WIDTH}-lr-{rate}": replace(_LARGER, lr=rate) for rate in RATES}


def tuning_trials(seed: int) -> list[Trial]:
    """Return a trial of the script alone at each rate."""
    return [Trial(job, "alone", 1, seed) for job in LARGER_JOBS]


def trials(job: str, seeds: Sequence[int]) -> list[Trial]:
    """Return a trial of `job` for each seed and method."""
    return [Trial(job, method, 1 if method == "alone" else LEARNERS, seed) for seed in seeds for method in LABELS]


def table(results: Mapping[Trial, Result]) -> str:
    """Return the results of `trials` as a Markdown table."""
    losses = {method: [results[each].loss for each in sorted(results) if each.method == method] for method in LABELS}
    lines = ["| Method | Loss of each seed | Relative to alone |", "|---|---|---|"]
    for method, label in LABELS.items():
        by_seed = ", ".join(f"{loss:.3f}" for loss in losses[method])
        excess = fmean(losses[method]) / fmean(losses["alone"]) - 1
        relative = "" if method == "alone" else f"{excess:+.1%}"
        lines.append(f"| {label} | {by_seed} | {relative} |")
    return "\n".join(lines)
