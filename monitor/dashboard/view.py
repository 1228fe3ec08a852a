"""The data that the dashboard and the report display: a `RunStatus` and the run's history, as JSON of bounded size."""

from __future__ import annotations

import json
import shlex
import time
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, TypeVar

from ...common.errors import DilocoError
from ...common.redaction import public_name
from ...common.run.folder import REPORTED_PART, RunFolder
from ...common.run.history import MAX_LOSSES, SAMPLED, Record
from ...common.run.metrics import LearnerMetrics, RunMetrics
from ...common.version import __version__
from ...syncer.status.advice import main_cause_of_loss
from ...syncer.status.estimates import tokens_per_second
from ..alerts import OVER, Alert, exit_alerts
from ..history import History, finite
from ..read_status import RunSource, RunStatus
from ..verdict import Verdict, judge
from ..worth import describe_worth

MAX_POINTS = 400
"""Maximum number of points per curve."""
MAX_EVENTS = 300
MAX_STATES = 200
"""Maximum number of state changes in a learner's timeline."""
MAX_METRICS = 64
MAX_TIMELINES = 1024

T = TypeVar("T")


class RunView:
    """Builds the dashboard's data from a run's status and history, and caches the charts between readings."""

    def __init__(self, source: RunSource) -> None:
        self.source = source
        self._history = History(source.folder.history_file if source.folder else None)
        self.status = RunStatus(metrics=RunMetrics(run=source.run, state="starting"))
        self._records: list[Record] = []
        self._charts: dict[str, Any] = {"revision": None}
        self.verdict = Verdict("neutral", None, "", "")
        """The assessment of whether the model is learning, as of the last `read`."""
        self._started_at = time.time_ns()

    def read(self) -> dict[str, Any]:
        """Return the dashboard's current data as JSON values. A read error is included as an alert, not raised."""
        try:
            status = self.status = self.source.read()
        except DilocoError as error:
            status = replace(self.status, trouble=str(error))
        with suppress(DilocoError):  # the status reports that Redis does not answer
            self._history.refresh(self.source.live_url, self.source.run)
        revision = f"{self._started_at}-{self._history.revision}-{len(status.evaluations)}"
        if revision != self._charts["revision"]:
            self._records = self._history.records()
            self._charts = {
                "revision": revision,
                **history_view(self._records, status.logged),
                "validation": _validation(status.evaluations),
                "baselines": _baselines(self.source.folder.path) if self.source.folder else {},
            }
        folder = self.source.folder
        self.verdict = judge(status, self._records, shlex.quote(folder.name) if folder else self.source.run)
        status = replace(status, evaluations=status.evaluations[-1:])  # a long run has tens of thousands
        view = status_view(status, self._records) | {"is_live": bool(self.source.live_url), "history": self._charts}
        view["data_name"] = _data_name(folder) if folder else ""
        view["learning"] = self.verdict[:4]
        view["alerts"] += [asdict(self.verdict.alert)] if self.verdict.alert else []
        return view


def status_view(status: RunStatus, records: Sequence[Record]) -> dict[str, Any]:
    """Return the run's current metrics, learners and alerts. Missing metrics come from the history's last sample."""
    last = next((record for record in reversed(records) if record["kind"] == "sample"), {})
    run = vars(status.metrics) | {
        name: last[name] for name in (*SAMPLED, "seconds") if last and getattr(status.metrics, name) is None
    }
    results = status.results()
    view = {
        "version": __version__,
        "now": time.time(),
        "run": run
        | {name: results[name] for name in ("goodput", "faults")}
        | {"tokens_per_second": status.tokens_per_second, "seconds_left": status.seconds_left},
        "worth": describe_worth(status.metrics),
        "learners": [_learner(row, status.metrics) for row in status.learners],
        "logged": {name: [newest.step, newest.value] for name, newest in status.logged.items()},
        "main_loss": {"cause": main_cause_of_loss(status.metrics), "message": status.main_loss},
        "alerts": [asdict(alert) for alert in (*status.alerts, *_past_alerts(status, records))],
    }
    plain: dict[str, Any] = _plain(view)
    return plain


def _learner(row: LearnerMetrics, run: RunMetrics) -> dict[str, Any]:
    names = ("name", "activity", "host", "device", "loss", "tokens_lost")
    return (
        {name: getattr(row, name) for name in names}
        | row.contribution()
        | {"tokens_per_second": tokens_per_second(row, run)}
        | {"batch_tokens": (row.tokens_reported or 0) / row.local_steps if row.local_steps else None}
    )


def _data_name(folder: RunFolder) -> str:
    """Return the name of the --data of `diloco up`. A script's arguments are never shown: they may hold secrets."""
    try:
        setup = folder.setup()
    except DilocoError:
        return ""
    if setup.task is None or not isinstance(setup.local, Mapping):
        return ""
    default = "Python's standard library" if setup.task.task == "text" else ""
    return public_name(str(setup.local.get("data") or "")) or default


def _past_alerts(status: RunStatus, records: Sequence[Record]) -> list[Alert]:
    """Return alerts for the errors with which an ended run's syncer exited, according to the history."""
    if status.metrics.state not in OVER:
        return []
    last = next((row for row in reversed(records) if row.get("event") in ("syncer_started", "syncer_stopped")), {})
    return list(exit_alerts(str(last.get("error", "")), is_saved=bool(last.get("saved", True))))


def history_view(records: Sequence[Record], current_metrics: Collection[str] = ()) -> dict[str, Any]:
    """Return the curves, each learner's state changes, and the latest events."""
    samples = [record for record in records if record["kind"] == "sample"]
    groups = _by_time(samples)
    ends = [group[-1] for group in groups]
    names = list(dict.fromkeys(name for sample in reversed(ends) for name in sample["losses"]))[:MAX_LOSSES]
    return {
        **{name: [sample[name] for sample in ends] for name in ("seconds", *SAMPLED)},
        "loss": [_mean([sample.get("loss") for sample in group]) for group in groups],
        "losses": {name: [finite(sample["losses"].get(name)) for sample in ends] for name in sorted(names)},
        "delta_norm": [max(finite(sample.get("delta_norm")) or 0 for sample in group) or None for group in groups],
        "logged": _logged(samples, current_metrics),
        **_timeline(records),
    }


def _by_time(samples: Sequence[Record]) -> list[list[Record]]:
    """Group samples into about `MAX_POINTS` equal time intervals. The first loss is not grouped with later ones."""
    length = max((sample["seconds"] for sample in samples), default=0) / MAX_POINTS or 1
    initial = next((i for i, sample in enumerate(samples) if sample.get("loss") is not None), -1)
    groups: dict[tuple[float, bool], list[Record]] = {}
    seconds = 0.0
    for i, sample in enumerate(samples):
        seconds = max(seconds, sample["seconds"])  # run time can step back a little when a syncer is replaced
        groups.setdefault((seconds // length, i > initial), []).append(sample)
    return list(groups.values())


def _mean(values: Sequence[Any]) -> float | None:
    known = [number for value in values if (number := finite(value)) is not None]
    return float(f"{sum(known) / len(known):.5g}") if known else None


def _logged(samples: Sequence[Record], current: Collection[str]) -> dict[str, list[list[float | None]]]:
    """Return the [step, value] points of each metric from session.log(), by name.

    At most MAX_METRICS curves are returned, and those named in `current` are chosen first.
    """
    curves: defaultdict[str, dict[float, float | None]] = defaultdict(dict)
    for sample in samples:
        for name, point in sample["logged"].items():
            if isinstance(point, list) and len(point) == 2 and finite(point[0]) is not None:
                curves[name][point[0]] = finite(point[1])
    return {
        name: _thinned([[step, curves[name][step]] for step in sorted(curves[name])])
        for name in sorted(curves, key=lambda name: (name not in current, name))[:MAX_METRICS]
    }


def _with_pauses(records: Sequence[Record]) -> Iterator[Record]:
    """Yield the records, rewritten so that a requested stop and its resume appear as a pause instead of as faults."""
    active: set[str] = set()
    paused: set[str] = set()
    is_stopped = is_starting = is_hidden = False
    for record in records:
        event = record.get("event")
        if record["kind"] == "state":
            name = record["learner"]
            state = record["state"]
            if state == "lost" and name in paused:
                continue
            paused.discard(name)
            if state == "training":
                is_starting = False
            active = active - {name} if state in ("lost", "left") else active | {name}
        elif event == "syncer_stopped" and not record.get("error"):
            is_stopped = True
            paused = set(active)
            yield from (record | {"kind": "state", "learner": name, "state": "paused"} for name in sorted(paused))
        elif event == "syncer_started" and is_stopped:
            yield record | {"event": "resumed"}
            is_stopped = False
            is_starting = True
            continue
        elif event in ("blocked", "unblocked"):
            is_hidden = is_starting if event == "blocked" else is_hidden
            if is_hidden:
                continue
        yield record


def _timeline(records: Sequence[Record]) -> dict[str, Any]:
    states: defaultdict[str, list[tuple[float, str]]] = defaultdict(list)
    events: list[Record] = []
    is_finished = False
    for record in _with_pauses(records):
        if record["kind"] == "sample":
            is_finished = record.get("state") == "finished"
        elif record["kind"] == "event":
            if not is_finished:  # a syncer restarts in order to serve the final model
                events.append(record)
        else:
            changes = states[record["learner"]]
            state = record["state"]
            was = changes[-1][1] if changes else "left"
            if changes and state == was:
                continue
            changes.append((record["seconds"], state))
            if state in ("lost", "left"):
                events.append(record | {"event": state})
            elif was in ("lost", "left"):
                events.append(record | {"event": "returned" if len(changes) > 1 else "joined"})
    keys = ("at", "seconds", "event", "learner", "message", "error", "reason", "detail", "term", "resumed")
    joins = [(event["seconds"], event["learner"]) for event in events if _is_join(event)]
    # Former learners are dropped first: the oldest learner of all may still be training.
    by_relevance = sorted(states, key=lambda name: (states[name][-1][1] not in ("lost", "left"), states[name][-1][0]))
    kept = set(by_relevance[-MAX_TIMELINES:])
    return {
        "join_order": [name for name in states if name in kept],
        "joins": joins[-MAX_EVENTS:],
        "states": {name: _without_brief_states(changes) for name, changes in states.items() if name in kept},
        "events": _plain([{key: event[key] for key in keys if key in event} for event in events[-MAX_EVENTS:]]),
    }


def _is_join(event: Record) -> bool:
    return event["kind"] == "state" and event["event"] in ("joined", "returned")


def _without_brief_states(changes: list[tuple[float, str]]) -> list[tuple[float, str]]:
    """Reduce a learner's timeline to `MAX_STATES` entries by dropping the briefest states, except at its ends."""
    inner = sorted(range(1, len(changes) - 1), key=lambda i: changes[i][0] - changes[i + 1][0])
    return [changes[i] for i in sorted({0, len(changes) - 1, *inner[: MAX_STATES - 2]})]


def _thinned(points: Sequence[T]) -> list[T]:
    """Return at most `MAX_POINTS` evenly spaced points, including the first and the last."""
    if len(points) <= MAX_POINTS:
        return list(points)
    return [points[round(i * (len(points) - 1) / (MAX_POINTS - 1))] for i in range(MAX_POINTS)]


def _validation(evaluations: Sequence[Mapping[str, Any]]) -> list[list[float | None]]:
    rows = _thinned(list({row["t"]: row for row in evaluations if row["part"] == REPORTED_PART}.values()))
    return [[row["t"], finite(row["val_loss"])] for row in rows if finite(row["t"]) is not None]


def _baselines(folder: Path) -> dict[str, float]:
    """Return the losses of models that need no training, which the evaluator writes for the built-in task."""
    try:
        losses = json.loads((folder / "text.json").read_bytes())["baselines"][REPORTED_PART]
        return {name[:20]: loss for name, loss in list(losses.items())[:5] if finite(loss) is not None}
    except (OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError):
        return {}


def _plain(value: Any) -> Any:
    """Replace the numbers that JSON cannot represent by None."""
    if isinstance(value, Mapping):
        return {key: _plain(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(inner) for inner in value]
    return finite(value) if isinstance(value, int | float) else value
