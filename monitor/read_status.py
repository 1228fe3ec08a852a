"""Run status: read from Redis, and from the run's folder if that is on this machine."""

from __future__ import annotations

import math
import os
import socket
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from ..common.config import check_name
from ..common.errors import DilocoError, SettingError
from ..common.files import LineTail
from ..common.printable import printable
from ..common.registry.client import connect
from ..common.registry.registry import StoredStatus, list_runs, read_status
from ..common.run.folder import REPORTED_PART, RunFolder, all_runs, find_run, parse_evaluations, saved_at
from ..common.run.metrics import ADDITIVE, FORGOTTEN, LearnerMetrics, LoggedValue, RunMetrics, Status
from ..common.schema import to_builtins
from ..common.units import rounded_time
from ..syncer.status.advice import advise, lasting_warnings
from ..syncer.status.estimates import TimeLeft, total_speed, training_loss
from .alerts import OVER, Alert, advice_alerts, down_alerts, run_alerts

SYNCER_METRICS = (
    "run",
    "cycles",
    "merges",
    "tokens_reported",
    "tokens_merged",
    "tokens_pending",
    "tokens_lost",
    "uptime",
    "merge_participation",
    "useful_share",
    "distinct_rows",
    "bytes_f32_allreduce",
    "model_hash",
    "seconds",
    "alone_seconds",
    "alone_learner",
    "alone_steps",
    "alone_epochs",
    "alone_tokens",
)
"""The syncer's metrics that `--json` passes on unchanged."""
STALE_SECONDS = 10.0
"""Age at which the values in Redis are outdated; a syncer rewrites them each second."""
HUNG_SECONDS = 60.0
"""A running syncer counts as hung if its main loop has not completed an iteration for this long."""

STALE = "these values are {} old: the syncer is down or still recovering, cannot reach this Redis, or has no --redis"
HUNG = "these values are {} old: the syncer's process is alive, but hung; check its machine, and restart it"
NO_REDIS = (
    "the step is that of the last checkpoint, because its syncer was not started by `diloco up`; "
    "to see more, pass the syncer's --redis URL to this command too (restart the syncer with one if it has none)"
)
NOT_IN_REDIS = "this Redis has no run {!r} yet; check the name, and that the syncer was started with this --redis"
NO_SUMMARY = "the step is that of the last checkpoint, because the run ended without a summary; continue it with {}"
REMOTE_HUB = "the step is that of the last checkpoint, because the hub runs on {}; run this command there to see more"
NOT_BEGUN = "no learner has joined yet, and its syncer is still starting or has stopped; continue it with {}"


@dataclass(frozen=True, kw_only=True)
class RunStatus:
    """A snapshot of a run's metrics, learners and evaluations. Unknown values are None or empty."""

    metrics: RunMetrics
    learners: Sequence[LearnerMetrics] = ()
    """The metrics of each learner that the syncer lists, sorted by name."""
    evaluations: Sequence[Mapping[str, Any]] = ()
    logged: Mapping[str, LoggedValue] = field(default_factory=dict)
    """The newest value of each metric that a learner has passed to session.log()."""
    requested: Sequence[str] = ()
    """Names of the learners that `up` was asked to start; only their work counts for goodput."""
    silent_seconds: Mapping[str, float] = field(default_factory=dict)
    """Time since each learner's last heartbeat; empty unless the run is active."""
    faults: int | None = None
    """Number of process crashes under `diloco up`, including those before a resume. None without the run's folder."""
    processes: Mapping[str, int] = field(default_factory=dict)
    """Name -> process id of the run's processes on this machine."""
    tokens_per_second: float | None = None
    seconds_left: float | None = None
    trouble: str = ""
    """A message that explains why this status is outdated or incomplete; '' if it is neither."""

    @property
    def forgotten(self) -> list[LearnerMetrics]:
        """One row with the sums of the former learners that the syncer no longer lists; empty if there are none."""
        sums = {name: getattr(self.metrics, f"forgotten_{name}") or 0 for name in ADDITIVE}
        return [LearnerMetrics.of_group(FORGOTTEN, sums)] if self.metrics.forgotten_learners else []

    @property
    def goodput(self) -> float | None:
        """The share of the learners' time that was spent in inner steps; None if it is unknown."""
        everyone = [*self.learners, *self.forgotten]
        counted = [row for row in everyone if row.name in self.requested or not self.requested]
        if self.forgotten and len(counted) < len(self.requested):
            return None  # the time of a requested learner may be in the sum of the forgotten ones
        requested_seconds = len(self.requested) * (self.metrics.seconds or 0)
        # Learners that join on their own come and go, so they count only while they are in the run.
        return _share(_sum(counted, "inner_seconds"), requested_seconds or _sum(everyone, "since_first_step_seconds"))

    @property
    def blocked(self) -> str:
        """A message with the reason why the run cannot merge, and for how long; '' if it is not blocked."""
        why = self.metrics.blocked
        seconds = self.metrics.blocked_seconds or 0
        return f"blocked for {rounded_time(seconds)}: {printable(why)}" if why else ""

    @property
    def main_loss(self) -> str:
        """The main cause of lost work and its remedy, if a notable share of all tokens was lost; otherwise ''."""
        return next((advice.message for advice in advise(self.metrics, ()) if advice.kind == "tokens_lost"), "")

    @property
    def rejected(self) -> dict[str, str]:
        """Learner -> why its messages are repeatedly rejected."""
        return {row.name: printable(row.rejected_reason) for row in self.learners if row.rejected_reason}

    @property
    def saving(self) -> str:
        """A message with the last checkpoint's age and any error that prevents saving; '' if there is neither."""
        saved_at = self.metrics.saved_at
        error = self.metrics.save_error
        failing = f", failing: {printable(error)}" if error else ""
        if saved_at is None:
            return f"no checkpoint yet{failing}" if error else ""
        return f"last checkpoint {rounded_time(round(max(0.0, time.time() - saved_at), 0))} ago{failing}"

    @property
    def leader(self) -> str:
        """A line that names the active syncer and the last model version that is safely stored; '' if unknown."""
        metrics = self.metrics
        if not metrics.leader:
            return ""
        durable = "" if metrics.durable_version is None else f", last durable version {metrics.durable_version}"
        return f"{printable(metrics.leader)} (term {metrics.term}){durable}"

    @property
    def sync_choice(self) -> str:
        """A message with the chosen sync interval, its reason and its traffic; '' if it is fixed or not yet chosen."""
        return printable(self.metrics.sync_choice or "")

    @property
    def alerts(self) -> list[Alert]:
        """The run's current problems, with their remedies."""
        is_current = self.metrics.state not in (*OVER, "unknown")
        return [
            *run_alerts(self.metrics, self.trouble, self.blocked, self.saving),
            *advice_alerts(self.metrics, self.learners),
            *(down_alerts(self.learners, self.silent_seconds, self.requested) if is_current else ()),
        ]

    @property
    def val_loss(self) -> float | None:
        """The newest validation loss, or None before the first evaluation."""
        rows = [row for row in self.evaluations if row["part"] == REPORTED_PART]
        return rows[-1]["val_loss"] if rows else None

    @property
    def outdated_val_step(self) -> int | None:
        """The step at which `val_loss` was measured if that loss is outdated, and otherwise None.

        It is outdated if its age exceeds half of the steps so far, or a quarter of the whole run.
        """
        steps = [row["t"] for row in self.evaluations if row["part"] == REPORTED_PART]
        if not steps:
            return None
        age = (self.metrics.step or 0) - steps[-1]
        max_age = min(steps[-1], (self.metrics.steps_total or 0) / 4)
        return int(steps[-1]) if age > max_age else None

    @property
    def training_loss(self) -> float | None:
        """The learners' mean training loss; None for a run with evaluations."""
        return None if self.evaluations else training_loss(self.learners)

    def results(self) -> dict[str, Any]:
        """Return the output of `diloco up --json`, as docs/reference/glossary.md defines it."""
        metrics = self.metrics
        learners = [*self.learners, *self.forgotten]
        first, last = validation(self.evaluations)
        return {name: getattr(metrics, name) for name in SYNCER_METRICS} | {
            "steps": metrics.step,
            **({} if metrics.passes is None else {"passes": metrics.passes}),
            "learners": [row.work() | row.contribution() | {"stall_share": _stall_share([row])} for row in learners],
            "val_loss_first": first,
            "val_loss_last": last,
            **({"logged": to_builtins(self.logged)} if self.logged else {}),
            **({"missing_work": metrics.missing_work} if metrics.missing_work else {}),
            "warnings": lasting_warnings(metrics, learners),
            "faults": self.faults,
            "goodput": self.goodput,
            "stall_share": _stall_share(learners),
            "bytes_up": metrics.bytes_up if learners else None,
            "bytes_down": metrics.bytes_down if learners else None,
        }

    def to_json(self) -> dict[str, Any]:
        """Return the output of `diloco status --json`: the keys of `diloco up --json`, the state, and process ids."""
        metrics = self.metrics
        trouble = {"trouble": self.trouble} if self.trouble else {}
        return (
            self.results()
            | trouble
            | {
                "state": metrics.state,
                "sync_every": metrics.sync_every,
                "steps_total": metrics.steps_total,
                "processes": dict(self.processes),
                "leader": metrics.leader,
                "term": metrics.term,
                "durable_version": metrics.durable_version,
                "saved_at": metrics.saved_at,
                "save_error": metrics.save_error or "",
                "blocked": self.blocked,
                "rejected": self.rejected,
            }
        )


def validation(evaluations: Sequence[Mapping[str, Any]]) -> tuple[float | None, float | None]:
    """Return the initial and the latest validation loss, preferring full evaluations. Each is None if unknown."""
    reported = [row for row in evaluations if row.get("part") == REPORTED_PART] or evaluations
    full = [row for row in reported if row.get("size") == "full"]
    first = next((row["val_loss"] for row in full if row.get("t") == 0), None)
    later = [row for row in full if row.get("t", 0) > 0] or [row for row in evaluations if row.get("t", 0) > 0]
    return first, later[-1]["val_loss"] if later else first


def _sum(learners: Iterable[LearnerMetrics], name: str) -> float:
    return sum(getattr(row, name) or 0 for row in learners)


def _stall_share(learners: Sequence[LearnerMetrics]) -> float | None:
    return _share(_sum(learners, "session_seconds"), _sum(learners, "since_first_step_seconds"))


def _share(part: float, whole: float) -> float | None:
    return round(part / whole, 4) if whole else None


class RunSource:
    """The source of a run's status: Redis, the run's folder, or both. Keeps recent readings to compute rates."""

    def __init__(self, run: str, url: str, folder: RunFolder | None = None, *, is_url_given: bool = False) -> None:
        """Read `run` from the Redis at `url`. With `is_url_given`, do so even if no `diloco up` holds `folder`."""
        self.run = run
        self.folder = folder
        self._url = url
        self._is_url_given = is_url_given
        self.live_url = ""
        """The URL of Redis if the last reading came from there, and otherwise empty."""
        self._has_ended = False
        self._evaluations: list[dict[str, Any]] = []
        self._tail = LineTail(folder.evaluations_file) if folder else None
        self._last = RunStatus(metrics=RunMetrics(run=run, state="starting"))
        self._time_left = TimeLeft()
        self._stored = StoredStatus()
        """The last reading in which Redis had the run."""
        self._updated_at: float | None = None
        """The syncer's last write to Redis, in Unix seconds by its clock."""
        self._clock_offset = 0.0
        self._read_at = -math.inf

    @classmethod
    def of_summary(cls, folder: RunFolder) -> RunSource:
        """Return a source that reads an ended run from its folder, even while `diloco up` still holds the lock."""
        source = cls(folder.setup().settings.run, "", folder)
        source._has_ended = True
        return source

    def read(self) -> RunStatus:
        """Return the current status. If Redis does not respond, return the previous status with `trouble` set."""
        folder = self.folder
        self.live_url = ""
        local = _read_files(folder, self._read_evaluations()) if folder else {}
        if folder and not self._is_url_given:
            if self._has_ended and folder.is_finished():
                return _summarized(folder, local)  # its syncer may still be waiting for learners to leave
            if self._has_ended or not folder.is_up():
                self._stored = StoredStatus()  # a resumed run starts with an empty Redis
                return _ended(folder, local)
            if (url := str(folder.run_map().get("redis", ""))) and "***" not in url:
                self._url = url  # a resumed run has a new Redis
            if "//127.0.0.1:" in self._url and folder.remote_hub():
                return _from_shared_folder(folder, local)
        try:
            stored = read_status(self._url, self.run)
        except DilocoError as error:
            if folder and folder.is_finished():  # Redis has exited
                return _summarized(folder, local)
            return replace(self._last, **local, tokens_per_second=None, seconds_left=None, trouble=str(error))
        if stored.status is None and folder and folder.is_finished():
            return _summarized(folder, local)
        # If Redis has lost the run, a live syncer writes it again at once. Otherwise, the last values become outdated.
        if stored.status or stored.notes:
            self._stored = stored
        self.live_url = self._url
        self._last = self._from_redis(self._stored, local)
        return self._last

    def _read_evaluations(self) -> list[dict[str, Any]]:
        if self._tail is None:
            return []
        lines = self._tail.read()
        has_started_over = self._tail.count == len(lines)  # the file is new, or was replaced or deleted
        if has_started_over:
            self._evaluations = parse_evaluations(lines)
        elif lines:
            self._evaluations = self._evaluations + parse_evaluations(lines)  # earlier statuses keep the old list
        return self._evaluations

    def _from_redis(self, stored: StoredStatus, local: Mapping[str, Any]) -> RunStatus:
        status = stored.status
        if status is None:
            is_starting = self.folder is not None and self.folder.is_up()
            state = "unknown" if stored.notes else "starting"
            trouble = "; ".join(stored.notes) or ("" if is_starting else NOT_IN_REDIS.format(self.run))
            metrics = RunMetrics(run=self.run, state=state, step=0, steps_total=0)
            return RunStatus(metrics=metrics, trouble=trouble, **_with_processes(local, ()))
        metrics = replace(status.run, run=self.run)
        notes = stored.notes
        written_at = stored.updated_at or status.at
        age = self._age(written_at)
        silent_seconds = {row.name: written_at - (row.heard_at or 0) for row in status.learners}
        # A separate thread writes to Redis, even if the main loop hangs. That loop would mark silent learners as lost.
        loop_age = min((silent_seconds[row.name] for row in status.learners if row.state == "live"), default=0.0)
        if age > STALE_SECONDS and not metrics.is_over:
            notes = [STALE.format(rounded_time(age)), *notes]
            metrics = replace(metrics, state="unknown")
        elif loop_age > HUNG_SECONDS and metrics.state == "running":
            notes = [HUNG.format(rounded_time(loop_age)), *notes]
            metrics = replace(metrics, state="unknown")
        return RunStatus(
            metrics=metrics,
            learners=status.learners,
            logged=status.logged,
            silent_seconds=silent_seconds,
            tokens_per_second=total_speed(metrics, status.learners),
            seconds_left=self._time_left.update(metrics),
            trouble="; ".join(notes),
            **_with_processes(local, status.learners),
        )

    def _age(self, updated_at: float) -> float:
        """Return the seconds since the syncer last wrote to Redis, corrected for the estimated clock offset."""
        now = time.time()
        if updated_at != self._updated_at:  # written since the previous reading, which may be hours ago
            self._clock_offset = min(max(self._clock_offset, self._read_at - updated_at), now - updated_at)
        self._updated_at = updated_at
        self._read_at = now
        return now - updated_at - self._clock_offset


def read_summary(folder: RunFolder) -> RunStatus:
    """Return the status of an ended run from its summary.json. Without that file, most values are None."""
    return _summarized(folder, _read_files(folder, folder.evaluations()))


def _summarized(folder: RunFolder, local: Mapping[str, Any]) -> RunStatus:
    summary = folder.summary()
    settings = folder.setup().settings
    state = "finished" if summary.get("state") == "finished" else "stopped"
    status = Status.from_json({"steps_total": settings.steps, **summary, "state": state, "run": settings.run})
    listed = [row for row in status.learners if row.name != FORGOTTEN]
    learners = [replace(row, state="lost" if row.state == "lost" else "left") for row in listed]
    return RunStatus(metrics=status.run, learners=learners, logged=status.logged, **local)


def _ended(folder: RunFolder, local: Mapping[str, Any]) -> RunStatus:
    """Return the status of a run without a live `diloco up`, from its summary if current, or its last checkpoint."""
    status = _summarized(folder, local)
    served = folder.is_served()
    metrics = _at_last_checkpoint(folder, "running" if served else "stopped")
    is_stopped = status.metrics.state == "stopped"
    step = status.metrics.step
    # A later checkpoint or a greater length means that the run was continued after this summary, and then crashed.
    is_extended = not is_stopped and (status.metrics.steps_total or 0) < folder.setup().settings.steps
    covers_last_checkpoint = step is not None and step >= (metrics.step or 0)
    if covers_last_checkpoint and not (served or is_extended):
        return replace(status, metrics=replace(status.metrics, saved_at=metrics.saved_at)) if is_stopped else status
    if storage := folder.setup().storage:
        trouble = f"its state is in {storage}; pass the syncer's --redis URL to see the current step"
        if not served:
            trouble += f". Unless another machine serves the run, continue it with {folder.how_to_continue}"
    elif served:
        trouble = NO_REDIS
    else:
        trouble = (NOT_BEGUN if folder.saved_step() is None else NO_SUMMARY).format(folder.how_to_continue)
    return replace(status, metrics=metrics, learners=(), trouble=trouble)


def _at_last_checkpoint(folder: RunFolder, state: str) -> RunMetrics:
    """Return the run's metrics as of its last checkpoint. The step is None unless its storage is a local folder."""
    setup = folder.setup()
    storage = Path(folder.storage_location)
    return RunMetrics(
        run=setup.settings.run,
        state=state,
        step=(folder.saved_step() or 0) if not setup.storage or storage.is_dir() else None,
        steps_total=setup.known_steps,
        saved_at=saved_at(storage),
    )


def _from_shared_folder(folder: RunFolder, local: Mapping[str, Any]) -> RunStatus:
    """Return a partial status from a shared run folder, when the hub's Redis is unreachable from this machine."""
    metrics = _at_last_checkpoint(folder, "running")
    trouble = REMOTE_HUB.format(printable(folder.remote_hub()))
    return RunStatus(metrics=metrics, evaluations=local["evaluations"], trouble=trouble)


def _read_files(folder: RunFolder, evaluations: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the `RunStatus` fields that come from the run's folder instead of from Redis."""
    run_map = folder.run_map()
    return {
        "evaluations": evaluations,
        "requested": run_map.get("learners_asked", []),
        "faults": run_map.get("faults"),
        "processes": run_map.get("processes", {}) if folder.is_up() else {},
    }


def _with_processes(local: Mapping[str, Any], learners: Sequence[LearnerMetrics]) -> dict[str, Any]:
    """Add the learners on this machine to the processes in `local`, and drop those that have exited."""
    here = [row for row in learners if row.host == socket.gethostname() and row.state != "left"]
    pids = {row.name: row.pid for row in here} | local.get("processes", {})
    return {**local, "processes": {name: pid for name, pid in pids.items() if _exists(pid)}}


def find_source(run: str, redis: str | None, *, may_wait: bool = False) -> RunSource:
    """Return the source of a run's status.

    Args:
        run: A name, a folder, or '' for the run that is up here and otherwise the newest.
        redis: The Redis to read. If `run` is a path, that folder is read as well.
        may_wait: Accept a named run that is not in `redis` yet, or whose Redis is down.

    Raises:
        SettingError: There is no such run.
    """
    if redis is not None and "/" in run:
        folder = find_run(run)
        return RunSource(folder.setup().settings.run, redis, folder, is_url_given=True)
    if redis is not None and run and may_wait:
        connect(redis).close()  # a malformed URL never starts to work
        return RunSource(check_name("run", run), redis)
    if redis is not None:
        names = list_runs(redis)
        name = names[0] if not run and len(names) == 1 else run
        if name and name in names:
            return RunSource(name, redis)
        known = f"it has {', '.join(names[:10])}" if names else "it has none"
        raise SettingError(f"that Redis has no run {run!r}; {known}" if run else f"name one run of that Redis; {known}")
    up = [] if run else [folder for folder in all_runs() if folder.is_up()]
    try:
        folder = up[-1] if up else find_run(run)
    except SettingError as error:
        raise SettingError(f"{error}. For a run on another machine, run this there or pass --redis URL") from error
    url = str(folder.run_map().get("redis", ""))
    if folder.is_up() and "***" in url:
        raise SettingError(f"the Redis of {folder.name} needs a password, which is not stored there; give --redis URL")
    return RunSource(folder.setup().settings.run, url, folder)


def _exists(pid: object) -> bool:
    """Whether this is the id of a process that exists on this machine now."""
    if not isinstance(pid, int) or not 0 < pid < 2**31:
        return False
    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, PermissionError)  # of another user
    return True
