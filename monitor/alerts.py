"""A run's problems, as the terminal, the dashboard and the report show them.

Most are the syncer's advice with a title. The others use facts that the syncer lacks, such as the status's age.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from ..common.config import OUT_OF_TIME
from ..common.model_warnings import MODEL_WARNINGS
from ..common.printable import first_names, printable
from ..common.run.metrics import LearnerMetrics, RunMetrics
from ..common.units import rounded_time
from ..syncer.status.advice import advise

OVER = ("finished", "stopped")
MAX_PER_KIND = 3
RECENTLY_DOWN_SECONDS = 900.0
"""How long an alert is shown for a lost learner that `diloco up` did not start. Spot machines rarely return."""

Kind = Literal[
    "source",
    "failed",
    "ended_early",
    "blocked",
    "storage",
    "work_lost",
    "outlier",
    "quorum",
    "rejected",
    "version",
    "lost",
    "model",
    "lasting",
]
_TITLES: dict[str, tuple[Kind, str]] = {
    "work_lost": ("work_lost", "Work from {} is lost"),
    "duplicate_batches": ("work_lost", "Work from {} is duplicated"),
    "zero_deltas": ("work_lost", "{} does not change the model"),
    "messages_rejected": ("rejected", "Messages from {} are rejected"),
    "version_differs": ("version", "A learner has a different version"),
    "outlier": ("outlier", "{} is an outlier"),
}
"""The alert kind and title for each kind of advice. `blocked` and `tokens_lost` are displayed separately."""


@dataclass(frozen=True)
class Alert:
    """One problem. `message` has the cause and the remedy, and is complete without `title`."""

    kind: Kind
    level: Literal["critical", "warning", "info"]
    title: str
    message: str


def run_alerts(run: RunMetrics, trouble: str, blocked: str, saving: str) -> Iterator[Alert]:
    """Yield the alerts about the run as a whole, such as a silent syncer, failing storage or too few learners.

    `trouble`, `blocked` and `saving` are the `RunStatus` messages of the same names.
    """
    if run.state == "unknown":
        yield Alert("source", "critical", "The syncer is not reporting", trouble)
    elif trouble:
        yield Alert("source", "warning", "The status is incomplete", trouble)
    if run.ended_early:
        yield Alert("ended_early", "info", "The run is shorter than planned", describe_early_end(run))
    if run.missing_work:
        yield Alert("work_lost", "warning", "The final model lacks work", printable(run.missing_work))
    if blocked and run.log_error:
        yield Alert("storage", "critical", "The storage fails, and the run is blocked", blocked)
    elif blocked:
        yield Alert("blocked", "critical", "The run is blocked", blocked)
    if run.save_error:
        message = f"{saving}; free some space or repair the storage, and they resume"
        yield Alert("storage", "critical", "Checkpoints fail", message)
    if run.start_wait and run.state in ("waiting", "seeding"):
        yield Alert("quorum", "info", "Training has not started", printable(run.start_wait))
    elif run.state not in OVER and not blocked and run.quorum_state not in ("met", None):
        level: Literal["warning", "info"] = "warning" if run.merges else "info"
        yield Alert("quorum", level, "Waiting for learners", f"quorum: {printable(run.quorum_state or '')}")


def describe_early_end(run: RunMetrics) -> str:
    """Return a message with the reason why a run ended early and, if it ran out of time, how far it got."""
    if run.ended_early != OUT_OF_TIME:
        return f"ended early: {printable(run.ended_early or '')}"
    done = f"{run.step} of {run.steps_total} steps"
    if run.passes_done is not None and run.passes_total:
        done += f" and {run.passes_done:.2f} of {run.passes_total:.2f} passes over the data"
    return f"{OUT_OF_TIME} after {done}; to train further, resume the run with a higher --max-time"


def down_alerts(
    learners: Sequence[LearnerMetrics], silent_seconds: Mapping[str, float], requested: Sequence[str]
) -> Iterator[Alert]:
    """Yield one alert that names the lost learners, if any. `silent_seconds` is the age of each last heartbeat."""
    down = [
        row
        for row in learners
        if row.activity == "lost"
        and row.name in silent_seconds
        and (row.name in requested or silent_seconds[row.name] < RECENTLY_DOWN_SECONDS)
    ]
    if down:
        names = first_names([row.name for row in down])
        seconds = min(silent_seconds[row.name] for row in down)
        known = sorted({printable(row.host) for row in down if row.host})
        hosts = first_names(known) if len(known) <= MAX_PER_KIND else f"their {len(known)} machines"
        where = f" on {hosts}" if hosts else ""
        yield Alert(
            "lost",
            "warning",
            f"{names} is lost" if len(down) == 1 else f"{len(down)} learners are lost",
            f"no heartbeat from {names} for {rounded_time(round(seconds))}; check the process and the network"
            f"{where}. A restarted learner rejoins by itself",
        )


def advice_alerts(run: RunMetrics, learners: Sequence[LearnerMetrics]) -> Iterator[Alert]:
    """Yield the current advice about learners, at most MAX_PER_KIND of each kind, and the run's stored warnings."""
    shown = Counter[str]()
    for advice in advise(run, learners):
        shown[advice.kind] += 1
        if advice.kind in _TITLES and shown[advice.kind] <= MAX_PER_KIND:
            kind, title = _TITLES[advice.kind]
            yield Alert(kind, "warning", title.format(advice.learner), advice.message)
    for name, message in run.warnings.items():
        if name in MODEL_WARNINGS and not shown[name]:
            yield Alert("lasting", "warning", MODEL_WARNINGS[name], printable(message))


def exit_alerts(error: str, *, is_saved: bool) -> Iterator[Alert]:
    """Yield alerts if the last syncer exited with an `error`, or without saving its final state."""
    if error:
        yield Alert("failed", "critical", "The run has failed", printable(error))
    if not is_saved:
        message = "the syncer could not save its final state; repair the storage or free some space, and resume the run"
        yield Alert("storage", "critical", "The results are not saved", message)
