"""A run's current problems and their remedies, as the terminal, the dashboard and the report show them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from ..common.printable import first_names, printable
from ..common.run.metrics import LearnerMetrics, RunMetrics

OVER = ("finished", "stopped")
MAX_PER_KIND = 3
RECENTLY_DOWN_SECONDS = 900.0
"""How long a learner that is down stays an alert, unless `diloco up` started it. Spot machines rarely return."""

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
    "down",
    "model",
]


@dataclass(frozen=True)
class Alert:
    """One problem. `message` has the cause and the remedy, and is complete without `title`."""

    kind: Kind
    level: Literal["critical", "warning", "info"]
    title: str
    message: str


def run_alerts(run: RunMetrics, trouble: str, blocked: str, saving: str) -> Iterator[Alert]:
    """Yield the problems of the run as a whole. The other arguments are those of `RunStatus`."""
    if run.state == "unknown":
        yield Alert("source", "critical", "The syncer is not reporting", trouble)
    elif trouble:
        yield Alert("source", "warning", "The status is incomplete", trouble)
    if run.ended_early:
        yield Alert(
            "ended_early", "info", "The run is shorter than planned", f"ended early: {printable(run.ended_early)}"
        )
    if run.missing_work:
        yield Alert("work_lost", "warning", "The final model lacks work", printable(run.missing_work))
    if blocked and run.log_error:
        yield Alert("storage", "critical", "The storage fails, and merging has stopped", blocked)
    elif blocked:
        yield Alert("blocked", "critical", "Merging has stopped", blocked)
    if run.save_error:
        message = f"{saving}; free some space or repair the storage, and they resume"
        yield Alert("storage", "critical", "Checkpoints fail", message)
    if run.state not in OVER and not blocked and run.quorum_state not in ("met", None):
        level: Literal["warning", "info"] = "warning" if run.merges else "info"
        yield Alert("quorum", level, "Waiting for learners", f"quorum: {printable(run.quorum_state or '')}")


def learner_alerts(
    learners: Sequence[LearnerMetrics], silent_seconds: Mapping[str, float], requested: Sequence[str]
) -> Iterator[Alert]:
    """Yield the problems of single learners. `silent_seconds` is the time since each was last heard."""
    down = [
        row
        for row in learners
        if row.activity == "down"
        and row.name in silent_seconds
        and (row.name in requested or silent_seconds[row.name] < RECENTLY_DOWN_SECONDS)
    ]
    if down:
        names, seconds = first_names([row.name for row in down]), min(silent_seconds[row.name] for row in down)
        known = sorted({printable(row.host) for row in down if row.host})
        hosts = first_names(known) if len(known) <= MAX_PER_KIND else f"their {len(known)} machines"
        yield Alert(
            "down",
            "warning",
            f"{names} is down" if len(down) == 1 else f"{len(down)} learners are down",
            f"no heartbeat from {names} for {seconds:.0f} s; check the process and the network"
            f"{hosts and f' on {hosts}'}. A restarted learner rejoins by itself",
        )
    for row in [row for row in learners if row.lost_reason and row.state == "live"][:MAX_PER_KIND]:
        yield lost_work_alert(row.name, row.lost_reason or "")
    for row in [row for row in learners if row.rejected_reason][:MAX_PER_KIND]:
        message = f"repeatedly rejected: {row.name}'s {printable(row.rejected_reason or '')}"
        yield Alert("rejected", "warning", f"Messages from {row.name} are rejected", message)


def outlier_alerts(learners: Sequence[LearnerMetrics]) -> Iterator[Alert]:
    """Yield the learners that may have harmed the model. They stay listed after they have left or the run is over."""
    for row in [row for row in learners if row.outlier_reason][:MAX_PER_KIND]:
        yield Alert("outlier", "warning", f"{row.name} is unlike its peers", printable(row.outlier_reason or ""))


def exit_alerts(error: str, *, is_saved: bool) -> Iterator[Alert]:
    """Yield the problems with which the last syncer exited."""
    if error:
        yield Alert("failed", "critical", "The run has failed", printable(error))
    if not is_saved:
        message = "the syncer could not save its final state; repair the storage or free some space, and resume the run"
        yield Alert("storage", "critical", "The results are not saved", message)


def lost_work_alert(learner: str, reason: str) -> Alert:
    return Alert("work_lost", "warning", f"Work from {learner} is lost", printable(reason))
