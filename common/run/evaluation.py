"""Evaluations of the global model, which decide the run's best checkpoint."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from typing import Any

from ..schema import Record

_LOSS_NAME = re.compile(r"(eval|val|valid|validation|test)[_/.-]loss", re.IGNORECASE)
EVALUATOR = "(evaluator)"
"""The value of `Evaluation.source` for results of the built-in evaluator. It is not a valid learner name."""


class EvaluationRow(Record, frozen=True, kw_only=True, omit_defaults=True):
    """One line of evaluations.jsonl."""

    seconds: float
    """The time since the evaluator's first start in this run."""
    t: int
    """The global step."""
    part: str
    """The part of the held-out data: A or B."""
    size: str
    """'small' for a few windows, or 'full' at version 0 and at the end."""
    val_loss: float
    """In nats per byte."""
    cpu_seconds: float | None = None
    versions: list[int] | None = None
    """The version of each fragment, in the rows that compete for the best checkpoint."""


class Evaluation(Record, frozen=True, kw_only=True):
    """The loss of one version of the global model on held-out data."""

    step: int
    loss: float
    metric: str
    source: str
    """Who evaluated: EVALUATOR, a learner with private data, or '' for any learner with shared data."""
    versions: tuple[int, ...]
    """The version of each fragment of the evaluated model."""

    def is_comparable(self, other: Evaluation) -> bool:
        """Return whether both evaluations measure the same metric on the same data."""
        return (self.metric, self.source) == (other.metric, other.source)


def is_evaluation_loss(name: str) -> bool:
    """Return whether a name given to session.log() stands for the loss on held-out data, such as `eval_loss`."""
    return _LOSS_NAME.fullmatch(name) is not None


def from_evaluator(rows: Iterable[Mapping[str, Any]]) -> list[Evaluation]:
    """Convert the rows of evaluations.jsonl that have fragment versions and a finite loss into Evaluations."""
    return [
        Evaluation(
            step=row["t"], loss=row["val_loss"], metric="val_loss", source=EVALUATOR, versions=tuple(row["versions"])
        )
        for row in rows
        if "versions" in row and abs(row["val_loss"]) < math.inf
    ]
