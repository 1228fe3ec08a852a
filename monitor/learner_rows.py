"""Selects the learners that `diloco status` and the summary show, and adds up the rest."""

from __future__ import annotations

from typing import Any

from ..common.run.metrics import ADDITIVE, LearnerMetrics
from .read_status import RunStatus

SHOWN_FORMER = 6
"""Number of learners that keep a row of their own after they have left or are lost."""


def shown_learners(status: RunStatus) -> list[LearnerMetrics]:
    """Return the connected learners, those that `diloco up` started, a few former ones, and one row for the rest."""
    former = [row for row in status.learners if not (row.is_connected or row.name in status.requested)]
    hidden = sorted(former, key=_relevance, reverse=True)[SHOWN_FORMER:]
    hidden_names = {row.name for row in hidden}
    shown = [row for row in status.learners if row.name not in hidden_names]
    count = len(hidden) + (status.metrics.forgotten_learners or 0)
    if not count:
        return shown
    rest = [*hidden, *status.forgotten]
    sums: dict[str, Any] = {name: sum(getattr(row, name) or 0 for row in rest) for name in ADDITIVE}
    return [*shown, LearnerMetrics.of_group(f"{count:,} more", sums)]


def _relevance(row: LearnerMetrics) -> tuple[bool, int]:
    """Rank outliers highest, because warnings name them, and then the learners that were heard last."""
    return bool(row.outlier_reason), row.loss_step or 0
