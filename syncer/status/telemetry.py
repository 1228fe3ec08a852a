"""Telemetry: publishes run status to Redis, the log and summary.json. Makes no decisions."""

from __future__ import annotations

import json
import time
from collections import Counter, defaultdict
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ...common.files import append_lines
from ...common.log import Repeats
from ...common.registry.registry import Registry
from ...common.run.folder import RunFolder
from ...common.run.history import HistoryRecorder
from ...common.run.metrics import LearnerMetrics, LoggedValue, RunMetrics, Status
from ...common.schema import to_builtins
from ..guard import Guard
from ..rejections import MEANINGS
from .estimates import TimeLeft
from .exporters import Exporters
from .overview import current_warnings, learner_overview, run_overview

if TYPE_CHECKING:  # the syncer reports events before it has loaded torch
    from ..model.global_model import GlobalModel, MergeResult
    from ..rounds.types import ClosedRound

REJECT_LOG_SECONDS = 1.0
"""Initial interval between log lines on the same rejection of the same learner; it doubles. All are counted."""
SHORTENED = {"inner_seconds": 3, "session_seconds": 4, "since_first_step_seconds": 3}
"""Decimal places to which these metrics are rounded in Redis."""
LOGGED_FILE_BYTES = 100_000_000
"""Size at which logged.jsonl is rotated, so that logging cannot fill the disk that the write-ahead log needs."""


class Telemetry:
    """Publishes the syncer's events and status to the log, Redis, the exporters and the run's history files."""

    def __init__(self, registry: Registry, log: Any, exporters: Exporters | None = None) -> None:
        self.registry = registry
        self.log = log
        self.guard = Guard(log)
        self._exporters = None if exporters is None else self.guard.wrap(exporters)
        self.rejected: Counter[tuple[str, str]] = Counter()
        self._reports: defaultdict[tuple[str, str], Repeats] = defaultdict(lambda: Repeats(REJECT_LOG_SECONDS))
        self._write_failures = Repeats(60.0)
        self._history = HistoryRecorder()
        self._time_left = TimeLeft()
        self._published_step = 0
        self._former: dict[str, tuple[LearnerMetrics, LearnerMetrics]] = {}
        """The last metrics of each former learner: as the core gave them, and as they were published."""
        self._began_at = self._merged_at = round(time.time(), 3)

    def keep_published_step(self, steps: int) -> None:
        """Read the last published step from Redis, capped at `steps`, so that a restart never shows a lower one."""
        self._published_step = min(self.registry.stored_step(), steps)

    def event(self, kind: str, /, **fields: Any) -> None:
        """Write an event to the log, the Redis stream and the run's history."""
        self.log.info(kind, **fields)
        self.registry.event(kind, **fields)
        self._history.event(kind, fields)

    def warn(self, kind: str, /, **fields: Any) -> None:
        self.log.warning(kind, **fields)
        self.registry.event(kind, **fields)
        self._history.event(kind, fields)

    def reject(self, learner: str, reason: str, **fields: Any) -> None:
        """Count a rejected message and log it, at increasing intervals for the same reason."""
        key = (learner, reason)
        now = time.monotonic()
        if len(self.rejected) > 10_000:  # invented names must not fill memory
            self.rejected.clear()
            self._reports.clear()
        self.rejected[key] += 1
        if self._reports[key].due(now):
            if fields.get("detail") == reason:
                fields["detail"] = MEANINGS.get(reason, reason)
            self.warn("rejected", learner=learner, reason=reason, times=self.rejected[key], **fields)

    def report_merge(
        self, model: GlobalModel, closed: ClosedRound, merged: MergeResult, t: int, seconds: float
    ) -> None:
        fragment = model.plan.fragments[closed.round.fragment]
        self._merged_at = round(time.time(), 3)
        names = [a.who[0] for a in closed.answers]
        tokens = sum(a.tokens for a in closed.answers)
        self.event(
            "merged",
            fragment=fragment.index,
            version=merged.version,
            round_id=closed.round.round_id,
            step=t,
            contributors=len(names),
            learners=",".join(names[:16]),
            attempt=closed.round.attempt,
            tokens=tokens,
            last_deltas=sum(answer.is_last for answer in closed.answers),
            seconds=round(seconds, 6),
        )
        self._history.merged(fragment.index, model.plan.P, merged.delta_norm)
        self.registry.publish_fragment(
            fragment.index,
            version=merged.version,
            step=t,
            contributors=len(names),
            tokens=tokens,
            delta_norm=merged.delta_norm,
            bytes=len(merged.payload),
            merged_at=self._merged_at,
            parameters=fragment.parameters,
        )

    def record_logged(self, folder: Path, learner: str, values: Mapping[str, LoggedValue]) -> None:
        """Append a learner's session.log() values to logged.jsonl and the exporters. A failed write only warns."""
        if self._exporters is not None:
            self._exporters.record_logged(learner, values)
        about = {"at": round(time.time(), 3), "learner": learner}
        lines = [json.dumps(about | {"name": name, **to_builtins(value)}) for name, value in values.items()]
        file = RunFolder(folder).logged_file
        with suppress(OSError):  # there is no file yet, or the next line reports the failure
            if file.stat().st_size >= LOGGED_FILE_BYTES:
                file.replace(file.with_suffix(".1.jsonl"))
        self._append(file, lines)

    def _record_history(self, folder: Path, run: RunMetrics, learners: list[LearnerMetrics]) -> None:
        records = self._history.update(time.time(), run, learners)
        lines = [json.dumps(record, separators=(",", ":")) for record in records]
        for line, record in zip(lines, records, strict=True):
            self.registry.append_history(line, record["at"])
        if lines:
            self._append(RunFolder(folder).history_file, lines)

    def _append(self, file: Path, lines: list[str]) -> None:
        try:
            append_lines(file, lines)
        except OSError as error:
            if self._write_failures.due(time.monotonic()):
                self.warn("metrics_not_saved", message=f"{file.name} cannot be written, and will have a gap: {error}")

    def publish_fragments(self, model: GlobalModel, t: int) -> None:
        """Write the current version of every fragment to Redis, after a start or a resume."""
        self._merged_at = round(time.time(), 3)
        for f in model.plan.fragments:
            self.registry.publish_fragment(
                f.index,
                version=model.versions[f.index],
                step=t,
                contributors=0,
                tokens=0,
                delta_norm=0.0,
                bytes=0,
                merged_at=0,
                parameters=f.parameters,
            )

    def publish_status(self, status: Status, folder: Path, validation_loss: LoggedValue | None = None) -> None:
        """Write a status to Redis, the exporters and the history in the run's `folder`.

        The times in `status` are on the core's clock. They are published as Unix times.
        """
        run = replace(status.run, started_at=self._began_at)
        now = time.time()
        has_model = run.durable_version is not None
        if has_model:
            run = replace(run, merged_at=self._merged_at)
        if run.state == "running":
            run = replace(run, step=max(run.step or 0, self._published_step))
        learners = self._publish_learners(status, now - status.at)
        published = replace(status, at=now, run=run, learners=learners)
        self.registry.publish_document(published)  # first, since metrics without a document indicate an older syncer
        self.registry.publish_run(**{name: value for name, value in vars(run).items() if name != "warnings"})
        warnings = current_warnings(published)
        overview = run_overview(
            published,
            validation_loss=validation_loss,
            seconds_left=self._time_left.update(run),
            warning_count=len(warnings),
        )
        self.registry.publish_run_overview(overview, warnings)
        if self._exporters is not None:
            self._exporters.publish(published)
        if has_model:
            self._record_history(folder, run, learners)

    def rejection_counts(self) -> dict[str, int]:
        """Return the number of rejected messages, by `learner:reason`."""
        return {f"{name}:{reason}": times for (name, reason), times in sorted(self.rejected.items())}

    def _publish_learners(self, status: Status, clock_began_at: float) -> list[LearnerMetrics]:
        """Publish the learners' metrics, except those of former learners that have not changed. Return all of them."""
        previous = self._former
        self._former = {}
        rows = []
        for learner in status.learners:
            known = previous.get(learner.name)
            if known and known[0] == learner:
                row = known[1]
            else:
                row = self._publish_learner(learner, clock_began_at)
                self.registry.publish_learner_overview(row.name, learner_overview(row, status.run))
            if not learner.is_connected:
                self._former[learner.name] = (learner, row)
            rows.append(row)
        return rows

    def _publish_learner(self, learner: LearnerMetrics, clock_began_at: float) -> LearnerMetrics:
        """Write one learner's metrics to Redis, and return them with their times converted to Unix time."""
        joined_at, heard_at = (round(clock_began_at + (at or 0), 3) for at in (learner.joined_at, learner.heard_at))
        learner = replace(learner, joined_at=joined_at, heard_at=heard_at)
        row = vars(learner) | {name: round(getattr(learner, name) or 0, digits) for name, digits in SHORTENED.items()}
        logged = row.pop("logged")
        row |= {f"logged:{name}": newest.value for name, newest in logged.items()}
        row |= {f"logged_step:{name}": newest.step for name, newest in logged.items()}
        self.registry.publish_learner(last_seen_unix=heard_at, **row)
        return learner
