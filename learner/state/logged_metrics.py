"""Buffers the content of Metrics messages until the syncer confirms it. An invalid value only causes a warning."""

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
    MetricRow,
    ReportedEvaluation,
    RowSample,
)
from ...common.run.evaluation import is_evaluation_loss
from ...common.run.metrics import make_room

log = get_logger("learner")

_OTHER_CHARACTER = re.compile(f"[^{METRIC_CHARACTERS}]")
_MAX_WARNINGS = 8


class PendingMetrics:
    """Thread-safe store of session.log() values to send: the newest per name, and the best and latest evaluation.

    It also holds the learner's warnings and its sample of rows. All items are numbered as they are stored, and are
    pending until the syncer has confirmed their number.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._rows: dict[str, tuple[int, MetricRow]] = {}
        self._evaluations: dict[int, ReportedEvaluation] = {}
        self._warnings: dict[str, tuple[int, str]] = {}
        self._row_sample: tuple[int, RowSample | None] = 0, None
        self._count = self._confirmed = 0
        self._warned: set[str] = set()

    def put(self, values: Mapping[Any, Any], step: int, versions: tuple[int, ...] = ()) -> None:
        """Store the values that were measured at global step `step`, on these `versions`, or on local weights."""
        for key, value in values.items():
            name = _OTHER_CHARACTER.sub("_", str(key))
            number = as_number(value)
            if not METRIC_NAME.fullmatch(name):
                self.warn(name, "a name must have 1 to 64 characters")
            elif number is None:
                self.warn(name, f"its value must be a number or a one-element tensor, not a {type(value).__name__}")
            elif not self._store((name, step, number if abs(number) <= MAX_METRIC_VALUE else None), versions):
                self.warn(name, f"a learner can have {MAX_METRIC_NAMES} metric names; log fewer")

    def put_warning(self, kind: str, message: str) -> None:
        """Store a warning about the final model, in place of any earlier one of its kind."""
        with self._lock:
            self._count += 1
            self._warnings[kind] = self._count, message

    def put_row_sample(self, sample: RowSample) -> None:
        with self._lock:
            self._count += 1
            self._row_sample = self._count, sample

    @property
    def has_logged(self) -> bool:
        """Whether the script has passed any value to session.log()."""
        return bool(self._rows)

    @property
    def has_values(self) -> bool:
        """Whether the syncer has yet to confirm any item."""
        return self._count > self._confirmed

    @property
    def has_evaluation(self) -> bool:
        """Whether the syncer has yet to confirm a logged evaluation loss."""
        with self._lock:
            return max(self._evaluations, default=0) > self._confirmed

    @property
    def count(self) -> int:
        """Number of items that have been stored."""
        return self._count

    def unconfirmed(self) -> dict[str, Any]:
        """Return the fields of a Metrics message with the items that the syncer has not confirmed."""
        with self._lock:
            confirmed = self._confirmed
            sample_number, sample = self._row_sample
            return {
                "upload": self._count,
                "values": tuple(row for number, row in self._rows.values() if number > confirmed),
                "evaluations": tuple(row for number, row in self._evaluations.items() if number > confirmed),
                "warnings": tuple(
                    (kind, text) for kind, (number, text) in self._warnings.items() if number > confirmed
                ),
                "row_sample": sample if sample_number > confirmed else None,
            }

    def confirm(self, number: int) -> None:
        """Record that the syncer has the values up to `number`."""
        with self._lock:
            self._confirmed = max(self._confirmed, min(number, self._count))

    def resend(self) -> None:
        """Make all values pending again, because their syncer may have crashed before it stored them."""
        with self._lock:
            self._confirmed = 0

    def warn(self, name: str, reason: str) -> None:
        """Report an ignored metric once."""
        if name[:64] not in self._warned and len(self._warned) < _MAX_WARNINGS:
            self._warned.add(name[:64])
            log.warning("metric_ignored", message=f"session.log() ignores {name[:64]!r}: {reason}")

    def _store(self, row: MetricRow, versions: tuple[int, ...]) -> bool:
        name, step, value = row
        with self._lock:
            if not make_room(self._rows, name):
                return False
            self._count += 1
            self._rows[name] = self._count, row
            if value is not None and versions and is_evaluation_loss(name):
                self._store_evaluation((name, step, value, versions))
            return True

    def _store_evaluation(self, row: ReportedEvaluation) -> None:
        if any(name != row[0] for name, *_ in self._evaluations.values()):
            return  # only the first kind of loss counts: a later test loss is on different data
        rows = self._evaluations | {self._count: row}
        lowest = min(rows, key=lambda number: rows[number][2])
        self._evaluations = {lowest: rows[lowest], self._count: row}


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
