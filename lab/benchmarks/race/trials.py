"""The rules of the race: its situations, its trials, and what counts as a tie."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product
from typing import Any, NamedTuple

from decoupled_diloco.common.errors import DilocoError

JOB_NAME = "pretraining-muon"
FULL_STEPS = 1200
METHODS = {
    "alone": "one machine",
    "ddp": "DDP",
    "torchft": "torchft, tuned",
    "torchft-untuned": "torchft, untuned",
    "torchft-balanced": "torchft, split 3:1",
    "decoupled": "Decoupled DiLoCo",
}
TUNED_METHODS = frozenset({"torchft", "torchft-balanced"})
TIME_TIE = 0.1
"""Equal runs differ by about this fraction of their time."""
LOSS_TIE = 0.005
KILL_FRACTION = 0.25
DOWNTIME_SECONDS = 10
"""From the kill to the restart in a job of FULL_STEPS. It scales with the job."""
TUNING_SEED = 0


@dataclass(frozen=True, kw_only=True)
class Situation:
    """The link between the two machines, and what happens to the far one."""

    title: str
    megabit: int
    round_trip_ms: int = 0
    slowdown: int = 1
    has_kill: bool = False


SLOW_LINK = Situation(title="Slow link: 20 Mbit/s, 50 ms round trip", megabit=20, round_trip_ms=50)
SITUATIONS = {
    "fast-link": Situation(title="Fast link: 10 Gbit/s", megabit=10_000),
    "slow-link": SLOW_LINK,
    "slow-machine": replace(SLOW_LINK, title="Slow link, one machine three times as slow", slowdown=3),
    "kill": replace(SLOW_LINK, title="Slow link, one machine killed and restarted", has_kill=True),
}


@dataclass(frozen=True, kw_only=True)
class OuterStep:
    """The settings of torchft's DiLoCo that are tuned."""

    lr: float
    momentum: float
    sync_every: int
    delay: int = 3
    """The steps that overlap a fragment's transfer."""
    alpha: float = 0.0
    """The weight of the local fragment when the merged one arrives. At 0, its progress during the delay is lost."""

    def __str__(self) -> str:
        optimizer = f"outer rate {self.lr:g}, momentum {self.momentum:g}"
        return f"{optimizer}, every {self.sync_every} steps, delay {self.delay}, alpha {self.alpha:g}"


UNTUNED = OuterStep(lr=0.7, momentum=0.9, sync_every=24)
"""The outer optimizer of torchft's example, at this project's usual interval."""
INTERVALS = (24, 60, 120)
"""This project lengthens its interval on a slow link, so torchft may too."""
OUTER_OPTIMIZERS = [{"lr": lr, "momentum": momentum} for lr, momentum in ((0.7, 0.9), (0.7, 0.5), (1, 0.3), (1, 0))]
OVERLAPS = [{"delay": delay, "alpha": alpha} for delay, alpha in ((0, 0), (3, 0), (10, 0), (10, 0.5))]
TUNING_STAGES: Sequence[Sequence[Mapping[str, Any]]] = (
    OUTER_OPTIMIZERS,
    OVERLAPS,
    [{"sync_every": interval} for interval in INTERVALS],
    OVERLAPS[2:],  # a long delay costs less in a long interval
    OUTER_OPTIMIZERS[1:],  # the best momentum depends on the interval
)
"""A coordinate search: each stage tries its changes on the best settings so far."""


@dataclass(frozen=True, kw_only=True)
class Trial:
    """One run of the job."""

    method: str
    situation: str = "fast-link"
    seed: int
    steps: int
    outer: OuterStep | None = None
    """Only torchft has these settings."""

    def __str__(self) -> str:
        situation = "" if self.method == "alone" else f", {self.situation}"
        settings = f" ({self.outer})" if self.outer else ""
        return f"{self.method}{situation}, seed {self.seed}{settings}"


@dataclass(frozen=True, kw_only=True)
class Result:
    """One raw row. If the run was cut, it describes the run up to that moment."""

    trial: Trial
    is_cut: bool
    training_seconds: float
    """From the first step on either machine until the near one holds the final model."""
    command_seconds: float
    """From the start of the first process until the near machine's command exits."""
    rows: dict[str, int]
    """The rows in each machine's completed steps, including steps that were later lost."""
    distinct_rows: int
    kill_seconds: float | None
    rejoin_seconds: float | None
    """When the restarted machine first completed a synchronization, if it did."""
    curve: list[tuple[float, float]]
    """Seconds of training, and the held-out loss of the near machine's model."""
    commit: str | None = None
    """The code that was measured, if known."""

    @property
    def loss(self) -> float:
        return self.curve[-1][1]


class Tuning(NamedTuple):
    """torchft's settings for each link."""

    slow_link: OuterStep
    fast_link: OuterStep


def best_of(results: Sequence[Result]) -> Result:
    """Return the fastest of the runs that tie for the lowest loss. The loss decides a tie in time.

    Raises:
        DilocoError: All runs were cut.
    """
    finished = [result for result in results if not result.is_cut]
    if not finished:
        raise DilocoError("all of torchft's tuning runs were cut; use an idle machine, or raise --cut")
    lowest = min(result.loss for result in finished)
    good = [result for result in finished if is_tie(result.loss, lowest, LOSS_TIE)]
    shortest = min(result.training_seconds for result in good)
    fast = [result for result in good if is_tie(result.training_seconds, shortest, TIME_TIE)]
    return min(fast, key=lambda result: result.loss)


def is_tie(first: float, second: float, margin: float) -> bool:
    """Return whether two values differ by less than `margin` times the second."""
    return abs(first - second) < margin * second


def race_trials(alone: Trial, methods: Sequence[str], situations: Sequence[str], tuned: Tuning | None) -> list[Trial]:
    """Return the trials that are compared with the control `alone`."""
    # Each variant of torchft makes its point in one situation.
    only_in = {
        "torchft-untuned": "slow-link" if "slow-link" in situations else situations[0],
        "torchft-balanced": "slow-machine",
    }
    trials = []
    for situation, method in product(situations, methods):
        if method == "alone" or only_in.get(method, situation) != situation:
            continue
        outer = UNTUNED if method == "torchft-untuned" else None
        if method in TUNED_METHODS and tuned is not None:
            outer = tuned.fast_link if situation == "fast-link" else tuned.slow_link
        trials.append(replace(alone, method=method, situation=situation, outer=outer))
    return trials
