"""A run's history: the records from which the dashboard and the report draw their charts.

The syncer appends each record to history.jsonl and to Redis. A record is a JSON object with `at` (Unix seconds,
unique), `seconds` (run time), and one of these values of `kind`:

    sample    the `SAMPLED` metrics, the mean losses and the peak delta norm since the last sample, new logged metrics
    state     `learner` has changed to `state`, one of `Activity`
    event     `event` is one of `EVENTS`, with its fields

The interval between samples grows with the run time, so a week takes about 2,500 samples, however often it merges.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from typing import Any

from .evaluation import is_evaluation_loss
from .metrics import LearnerMetrics, LoggedValue, RunMetrics, newest_logged

Record = dict[str, Any]

SAMPLED = ("step", "merges", "tokens_reported", "tokens_merged", "tokens_lost", "bytes_up", "bytes_down")
EVENTS = frozenset(
    {
        "syncer_started",
        "syncer_stopped",
        "finished",
        "ended_early",
        "work_missing",
        "tokens_lost",
        "sync_every_chosen",
        "blocked",
        "unblocked",
        "work_lost",
        "duplicate_batches",
        "rows_repeated",
        "zero_deltas",
        "outlier",
        "data_differs",
        "refused",
        "reset",
        "merge_failed",
        "log_failed",
        "log_recovered",
        "checkpoint_failed",
        "checkpoint_recovered",
        "checkpoint_damaged",
        "export_failed",
    }
)
"""The kinds of syncer events that are recorded in the run's history, for its timeline."""
MIN_SAMPLE_SECONDS = 0.9
"""Minimum interval between samples: just below that of the heartbeats, at which the syncer publishes its status."""
RESOLUTION = 300
"""The history samples the run's metrics at intervals of the elapsed time divided by this: 12 s after an hour."""
MAX_BETWEEN_SAMPLES = 256
"""Maximum number of state and event records between two samples, since learners can cause them at any rate."""
MAX_LOSSES = 64
"""Maximum number of learners whose individual losses a sample contains."""
RECONNECT_SECONDS = 5.0
"""Grace period after a syncer starts, in which learners that have yet to reconnect are not recorded as lost."""
_TEXT_CHARACTERS = 600


class HistoryRecorder:
    """Turns a syncer's status updates and events into the history records that charts are drawn from. Does no I/O."""

    def __init__(self) -> None:
        self._events: deque[Record] = deque(maxlen=MAX_BETWEEN_SAMPLES)
        self._states: dict[str, str] = {}
        self._losses: defaultdict[str, list[float]] = defaultdict(lambda: [0.0, 0])
        """For each learner: the sum and the number of its training losses since the last history sample."""
        self._norms: dict[int, float] = {}
        self._peak_norm: float | None = None
        self._logged: dict[str, LoggedValue] = {}
        self._evaluators: dict[str, str] = {}
        """For each evaluation metric: the name of the one learner whose values the history follows."""
        self._run_state = ""
        self._allowance = MAX_BETWEEN_SAMPLES
        self._first_at: float | None = None
        self._sampled_at = -math.inf
        self._last_at = 0.0

    def event(self, kind: str, fields: Mapping[str, Any]) -> None:
        """Keep an event for the next update, if it is one of `EVENTS`."""
        if kind in EVENTS:
            plain = {name: value for name, value in fields.items() if isinstance(value, int)}
            texts = {name: value[:_TEXT_CHARACTERS] for name, value in fields.items() if isinstance(value, str)}
            self._events.append(plain | texts | {"kind": "event", "event": kind})

    def merged(self, fragment: int, fragments: int, delta_norm: float) -> None:
        """Track the norm of the whole model's outer gradient, once each of the `fragments` has been merged."""
        self._norms[fragment] = delta_norm
        if len(self._norms) == fragments:
            self._peak_norm = max(self._peak_norm or 0.0, math.hypot(*self._norms.values()))

    def update(self, at: float, run: RunMetrics, learners: Sequence[LearnerMetrics]) -> list[Record]:
        """Take the status at Unix time `at`, and return the new records: events, state changes and any due sample."""
        self._first_at = at if self._first_at is None else self._first_at
        records = [self._events.popleft() for _ in range(min(self._allowance, len(self._events)))]
        self._states = {row.name: self._states.get(row.name, "") for row in learners}
        for row in learners:
            state = row.activity
            is_reconnecting = state == "lost" and at - self._first_at < RECONNECT_SECONDS
            if state != self._states[row.name] and not is_reconnecting and len(records) < self._allowance:
                self._states[row.name] = state
                records.append({"kind": "state", "learner": row.name, "state": state})
            if row.state == "live" and row.loss is not None:
                self._losses[row.name][0] += row.loss
                self._losses[row.name][1] += 1
        self._allowance -= len(records)
        if sample := self._sample(at, run, learners):
            records.append(sample)
        for record in records:
            self._last_at = round(max(at, self._last_at + 0.001), 3)
            record.update(at=self._last_at, seconds=run.seconds or 0.0)
        return records

    def _sample(self, at: float, run: RunMetrics, learners: Sequence[LearnerMetrics]) -> Record | None:
        run_seconds = run.seconds or at - (self._first_at or at)
        interval = 0.0 if run.is_over else max(MIN_SAMPLE_SECONDS, run_seconds / RESOLUTION)
        is_same_state = run.state == self._run_state
        if is_same_state and abs(at - self._sampled_at) < interval:
            return None
        logged = self._new_logged_values(learners)
        if is_same_state and run.is_over and not logged:  # a finished run may be served for days
            return None
        losses = {name: total / count for name, (total, count) in sorted(self._losses.items())}
        sample = {
            "kind": "sample",
            "state": run.state,
            **{name: getattr(run, name) or 0 for name in SAMPLED},
            "delta_norm": _short(self._peak_norm),
            "loss": _short(sum(losses.values()) / len(losses)) if losses else None,
            "loss_should_fall": bool(run.loss_should_fall),
            "losses": {name: _short(loss) for name, loss in list(losses.items())[:MAX_LOSSES]},
            "logged": logged,
        }
        self._losses.clear()
        self._run_state = run.state
        self._sampled_at = at
        self._peak_norm = None
        self._allowance = MAX_BETWEEN_SAMPLES
        return sample

    def _new_logged_values(self, learners: Sequence[LearnerMetrics]) -> dict[str, list[float | None]]:
        new = {}
        shown = newest_logged(learners)
        for name in self._logged.keys() - shown.keys():  # invented names must not exhaust the memory
            del self._logged[name]
            self._evaluators.pop(name, None)
        for name, logged in shown.items():
            if is_evaluation_loss(name):
                logged = self._of_one_learner(name, learners)  # noqa: PLW2901
            if logged != self._logged.get(name):  # the final model's evaluation may repeat the previous step
                self._logged[name] = logged
                new[name] = [logged.step, _short(logged.value)]
        return new

    def _of_one_learner(self, name: str, learners: Sequence[LearnerMetrics]) -> LoggedValue:
        """Return a metric from the same learner as before while it is connected, since evaluation data may differ."""
        rows = {row.name: row for row in learners if name in row.logged}
        newest = max(rows.values(), key=lambda row: row.logged[name].step)
        row = rows.get(self._evaluators.get(name, ""), newest)
        if not row.is_connected and newest.logged[name].step > row.logged[name].step:
            row = newest
        self._evaluators[name] = row.name
        return row.logged[name]


def _short(value: float | None) -> float | None:
    return float(f"{value:.5g}") if value is not None and abs(value) < 1e300 else None
