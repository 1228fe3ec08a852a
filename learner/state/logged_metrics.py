"""Values of session.log() that wait for the network thread. Invalid input is a warning, never an error."""

from __future__ import annotations

import math
import re
import threading
from collections.abc import Mapping
from typing import Any

from torch import Tensor

from ...common.log import get_logger
from ...common.net.messages import (
    MAX_METRIC_NAMES,
    MAX_METRIC_VALUE,
    METRIC_CHARACTERS,
    METRIC_NAME,
    EvaluationRow,
    MetricRow,
)
from ...common.run.evaluation import is_evaluation_loss

log = get_logger("learner")

_OTHER_CHARACTER = re.compile(f"[^{METRIC_CHARACTERS}]")
_MAX_WARNINGS = 8


class PendingMetrics:
    """The newest unsent value of each name. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._rows: dict[str, MetricRow] = {}
        self._evaluation: EvaluationRow | None = None
        self._evaluation_name = ""
        self._names: set[str] = set()
        self._warned: set[str] = set()

    def put(self, values: Mapping[Any, Any], step: int, versions: tuple[int, ...] = ()) -> None:
        """Store the values that were measured at global step `step`, on the fragments with these `versions`."""
        for key, value in values.items():
            name, number = _OTHER_CHARACTER.sub("_", str(key)), as_number(value)
            if not METRIC_NAME.fullmatch(name):
                self.warn(name, "a name must have 1 to 64 characters")
            elif number is None:
                self.warn(name, f"its value must be a number or a one-element tensor, not a {type(value).__name__}")
            elif not self._store((name, step, number if abs(number) <= MAX_METRIC_VALUE else None)):
                self.warn(name, f"a run can have {MAX_METRIC_NAMES} metric names; log fewer")
            elif is_evaluation_loss(name) and abs(number) <= MAX_METRIC_VALUE:
                self._keep_lowest((name, step, number, versions))

    @property
    def has_values(self) -> bool:
        return bool(self._rows)

    @property
    def is_used(self) -> bool:
        """Whether the script has ever logged a value."""
        return bool(self._names)

    def take(self) -> tuple[tuple[MetricRow, ...], EvaluationRow | None]:
        """Remove and return the newest values, and the lowest evaluation loss."""
        with self._lock:
            rows, self._rows = self._rows, {}
            evaluation, self._evaluation = self._evaluation, None
        return tuple(rows.values()), evaluation

    def _keep_lowest(self, row: EvaluationRow) -> None:
        """Only the first evaluation loss that a script logs counts: a later test loss is on different data."""
        name, _, loss, _ = row
        with self._lock:
            self._evaluation_name = self._evaluation_name or name
            if name == self._evaluation_name and (self._evaluation is None or loss < self._evaluation[2]):
                self._evaluation = row

    def warn(self, name: str, reason: str) -> None:
        """Report an ignored metric once."""
        if name[:64] not in self._warned and len(self._warned) < _MAX_WARNINGS:
            self._warned.add(name[:64])
            log.warning("metric_ignored", message=f"session.log() ignores {name[:64]!r}: {reason}")

    def _store(self, row: MetricRow) -> bool:
        with self._lock:
            if row[0] not in self._names and len(self._names) >= MAX_METRIC_NAMES:
                return False
            self._names.add(row[0])
            self._rows[row[0]] = row
            return True


def as_number(value: Any) -> float | None:
    """Convert a number or a one-element tensor to a float; return None for anything else."""
    if isinstance(value, Tensor):
        value = value.detach() if value.numel() == 1 and not value.is_complex() else None
    try:
        return None if isinstance(value, str | bytes) else float(value)
    except OverflowError:
        return math.inf
    except (TypeError, ValueError, RuntimeError):  # RuntimeError: a tensor without data
        return None
