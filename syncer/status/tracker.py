"""Builds the run's status from the rounds, and from the measurements that only the status needs. No I/O."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any, NamedTuple

import msgspec

from ...common.config import HEARTBEAT_SECONDS, SILENT_HEARTBEATS, SyncerConfig
from ...common.data.plan import FEW_CYCLES
from ...common.errors import LOST_STORAGE_ADVICE, Malformed
from ...common.net.frames import OWN_VERSION, Version
from ...common.net.messages import Delta, Goodbye, LearnerHeartbeat, Metrics, Who
from ...common.run import stored
from ...common.run.metrics import FORGOTTEN, LearnerMetrics, LoggedValue, RunMetrics, Status
from ...common.schema import Record
from ...common.tensors.fragments import Plan
from ...common.units import rounded_time
from ..data.distinct_rows import LASTING_TOLERANCE, TOLERANCE, DistinctRows, SavedSamples
from ..rounds.membership import Member
from ..rounds.rounds import Rounds
from ..rounds.types import ClosedRound, Contribution
from .advice import Advice, advise, describe_duplicates, lasting_warnings
from .announcer import Announcer
from .description import describe_training
from .logged_metrics import LoggedMetrics
from .lost_tokens import LostTokenCauses
from .outliers import OutlierMonitor, SavedOutliers
from .recent_shares import RecentShares
from .rejections import Rejections
from .run_metrics import MetricsTracker, RunSums, learner_metrics, learner_rows, run_metrics
from .run_warnings import RunWarnings
from .time_alone import TimeAlone
from .wasted_work import DuplicateWork, ZeroDeltas

ECHO_SECONDS = SILENT_HEARTBEATS * HEARTBEAT_SECONDS
"""The status reports a broker error if none of the syncer's own heartbeats has come back through it for this long."""
RECENT_LOSS_SECONDS = 30.0
"""A checkpoint's training loss is the mean over the learners whose latest heartbeat is at most this old."""
VERSION_SECONDS = 30.0
"""A learner with a different protocol is reported for this long after its last message."""


class SyncerState(NamedTuple):
    """A snapshot of the syncer's phase and problems, from which the status is built together with the rounds."""

    phase: str
    steps: int = 0
    missing_work: str = ""
    model_hash: str = ""
    sync_choice: str = ""
    loss_should_fall: bool = False
    high_losses: Mapping[str, tuple[float, float]] = {}
    """The learners whose training loss is far too high, each with its own loss and its peers'."""
    seeder: str = ""
    """The name of the learner that is uploading the initial model."""
    seed_progress_at: float = 0.0
    broker_problem: str = ""
    storage_problem: str = ""
    spill_problem: str = ""
    writing_seconds: float = 0.0
    """For how long the current log write has been in flight."""
    start_wait: str = ""
    time_used_seconds: float = 0.0


class MetricsResult(NamedTuple):
    """The outcome of a Metrics message: the newly stored values, the dropped names, or the reason for rejecting it."""

    new: Mapping[str, LoggedValue] = {}
    dropped: Sequence[str] = ()
    """Metric names that were not stored, because the learner has reached its limit of names."""
    rejection: Malformed | None = None


class SavedStatus(Record, frozen=True, kw_only=True):
    """The measurements that outlast a syncer. See common/run/stored.py before you change a field."""

    sums: RunSums
    logged: dict[str, LoggedValue]
    """The values from `session.log()`, as in summary.json. A learner that has left cannot repeat them."""
    outliers: SavedOutliers
    distinct_rows: SavedSamples
    time_alone: TimeAlone
    warnings: RunWarnings
    peak_lr: float = 0.0


class StatusTracker:
    """Consumes the syncer's events (the `on_*` methods), and builds a status at each `update`.

    The syncer holds it through `Guard.wrap`, so a method that raises returns None there. The attributes' own methods
    are not guarded, and the syncer must not call them.
    """

    def __init__(self, config: SyncerConfig, term: int, real: float) -> None:
        self._config = config
        self._term = term
        self.latest: Status | None = None
        """The status from the last `update`, or None. Its times are on the core's clock, and are not Unix times."""
        self.echo_at = real
        """When the syncer's own heartbeat last returned through the broker."""
        self.sums = MetricsTracker(parameters=0, steps_between=1.0)
        self.rejections = Rejections()
        self._other_version = ""
        self._other_version_at = 0.0
        self.lost_causes = LostTokenCauses()
        self.duplicates = DuplicateWork()
        self.outliers = OutlierMonitor()
        self.logged = LoggedMetrics()
        self._zero_deltas = ZeroDeltas()
        self._warnings = RunWarnings()
        self._distinct_rows = DistinctRows()
        self._shares = RecentShares()
        self._alone = TimeAlone()
        self._description: dict[str, Any] = {}
        self._peak_lr = 0.0
        self._links: dict[str, dict[str, Any]] = {}
        """The latest link measurements by learner name. They outlast restarts, as a brief process may make none."""
        self._wait = _Wait(real)
        self.announcer = Announcer()

    # --- events ------------------------------------------------------------------------------------------------------
    def on_model(self, plan: Plan, clip_ratio: float) -> None:
        """Start measuring merges, once the model is known."""
        self.sums.parameters = sum(fragment.parameters for fragment in plan.fragments)
        self.outliers = OutlierMonitor(plan.P, clip_ratio)
        self._zero_deltas = ZeroDeltas([fragment.index for fragment in plan.fragments if not fragment.is_averaged])
        self._description = describe_training(plan.layout, self._config.task)

    def on_resume(self, rounds: Rounds, state: object, now: float, *, was_stopped: bool) -> None:
        """Restore the measurements that the previous syncer saved with `to_json`."""
        self.lost_causes.resume(rounds, now, was_stopped=was_stopped)
        saved = stored.convert(state, SavedStatus)
        self.sums.restore(saved.sums, now)
        if was_stopped:
            self.sums.pause()
        self.logged.restore(saved.logged)
        self.outliers.restore(saved.outliers)
        self._alone = saved.time_alone
        self._peak_lr = saved.peak_lr
        self._warnings = saved.warnings
        self._distinct_rows.restore(saved.distinct_rows)

    def on_echo(self, real: float) -> None:
        self.echo_at = real

    def on_accepted(self, who: Who, kind: str) -> None:
        self.rejections.accepted(who, kind)

    def on_other_version(self, name: str, version: Version, now: float) -> None:
        remedy = "install the same version everywhere"
        self._other_version = f"{name} has {version}, but this hub has decoupled-diloco {OWN_VERSION}; {remedy}"
        self._other_version_at = now

    def on_rejected(self, who: Who, kind: str, reason: str, now: float) -> None:
        self.rejections.rejected(who, kind, reason, now)

    def on_heartbeat(self, heartbeat: LearnerHeartbeat, now: float) -> None:
        self.sums.record_first_step(now, heartbeat.since_first_step_seconds)
        if other := self.duplicates.record(heartbeat):
            self._warnings.record("duplicate_batches", describe_duplicates(heartbeat.name, other))

    def on_warning(self, kind: str, message: str) -> None:
        self._warnings.record(kind, message)

    def on_return(self, unlogged_seconds: float, now: float) -> None:
        """Add the time that a returning learner trained after the previous syncer's last log entry to the run time."""
        # Its last logged report may be one heartbeat older than the log entry.
        self.sums.record_outage(now, unlogged_seconds - HEARTBEAT_SECONDS)

    def on_metrics(self, message: Metrics, last_step: int, now: float) -> MetricsResult:
        try:
            new = self.logged.accept(message, last_step, now)
        except Malformed as error:  # the sender's fault, which the guard would take for a bug
            return MetricsResult(rejection=error)
        for kind, text in message.warnings:
            self._warnings.report(kind, text, message.name)
        if message.row_counts:
            self._distinct_rows.record(message.who, message.loader_kind, message.row_counts)
        kept = self.logged.of(message.name)
        return MetricsResult(new, [name for name, *_ in message.values if name not in kept])

    def on_goodbye(self, rounds: Rounds, goodbye: Goodbye) -> None:
        self.lost_causes.note_departure(rounds, goodbye.name)
        if goodbye.reason == "diverged":
            self.outliers.record_divergence(goodbye.name)

    def on_weighed(self, deltas: Sequence[Contribution], shares: Sequence[float], clips: Sequence[float]) -> None:
        """Record the weights and the clipping of one merge of trained parameters."""
        self.outliers.record_merge(deltas, shares, clips)
        for delta in deltas:
            self._zero_deltas.record(delta)

    def on_durable(self, rounds: Rounds, closed: ClosedRound) -> None:
        """Record which learners' work missed a merge. Call once the merge is logged, but before it is booked."""
        self.lost_causes.before_merge(rounds, closed)

    def on_published(self, rounds: Rounds, closed: ClosedRound, now: float, seconds: float) -> bool:
        """Record a merge that took `seconds` to compute. Returns whether the run had been reported as blocked."""
        _count_merge(self.sums, rounds, closed, now, seconds)
        for answer in closed.answers:
            self.rejections.accepted(answer.who, Delta.KIND)
        return self.announcer.end_block()

    def on_forgotten(self, name: str) -> None:
        """Drop all measurements of a learner that is no longer listed, but not a warning that it harmed the model."""
        if warning := self.outliers.warnings.get(name):
            self._warnings.record("outlier", warning)
        for measurements in (self.logged, self.outliers, self._zero_deltas, self._shares):
            measurements.forget(name)
        self._links.pop(name, None)

    # --- results -----------------------------------------------------------------------------------------------------
    def update(self, syncer: SyncerState, rounds: Rounds | None, now: float, real: float) -> list[Advice]:
        """Build a new status in `latest`, and return the warnings that are due. `rounds` is None before version 0."""
        about_hub = self._hub_metrics(syncer, rounds, real)
        waiting_for = _waiting_for(syncer, about_hub, rounds)
        if rounds is None:
            settings = self._config.settings
            learners = []
            progress = syncer.seed_progress_at
            run = RunMetrics(
                run=settings.run,
                state=syncer.phase,
                term=self._term,
                step=settings.start_step,
                quorum=settings.quorum,
                learners_live=0,
            )
        else:
            progress = sum(rounds.accounts.versions)
            if syncer.phase in ("running", "draining"):
                self.outliers.update(rounds.members.live(), syncer.high_losses, is_supervised=syncer.loss_should_fall)
                self._measure(rounds, now, is_outage=waiting_for in ("broker", "storage"))
            run = self.run_metrics(rounds, syncer.phase)
            awaited = {member.name for member in rounds.members.awaited()}
            learners = [self._learner(rounds, member, awaited) for _, member in sorted(rounds.members.by_name.items())]
            if rounds.is_running:  # new shares appear in the next status
                self._shares.update(learners, rounds.clock.schedule.H, _cycle(rounds), now)
        waiting_seconds = self._wait.update(waiting_for, progress, real)
        run = replace(run, **about_hub, waiting_for=waiting_for, waiting_seconds=round(waiting_seconds, 1))
        is_recent = now - self._other_version_at < VERSION_SECONDS
        run = replace(run, version_differs=self._other_version if is_recent else "")
        advice = advise(run, learners)
        for each in advice:
            # The last deltas of a run may well be zero, because its learning rate has decayed.
            if each.kind == "zero_deltas" and syncer.phase == "running":
                self._warnings.record(each.kind, each.message)
        if repeated := run.warnings.get("rows_repeated"):
            advice.append(Advice("rows_repeated", "", repeated))
        self.latest = _with_advice(Status(now, run, learners, self.logged_values()), advice)
        return [] if run.is_over else self.announcer.due(advice, learners, real)

    def run_metrics(self, rounds: Rounds, state: str) -> RunMetrics:
        """Return the run's metrics that outlast the syncer, and that summary.json stores."""
        # The built-in learner's --inner-lr is in the description, and replaces the reported rate.
        more = {"peak_lr": self._peak_lr or None} | self._description | self._alone.metrics(rounds)
        warnings = self._warnings.messages() | (_short_job(rounds) if state == "finished" else {})
        if estimate := self._distinct_rows.estimate():
            more["distinct_rows"] = round(estimate.share, 4)
            planned_share = _planned_distinct_share(rounds)
            if lasting := estimate.warning(planned_share, LASTING_TOLERANCE):
                self._warnings.record("rows_repeated", lasting)
            if repeated := estimate.warning(planned_share):
                warnings["rows_repeated"] = repeated
            elif estimate.share >= 1 - TOLERANCE:
                warnings.pop("rows_repeated", None)
        return replace(run_metrics(rounds, self.sums, state), **more, warnings=warnings)

    def to_json(self, rounds: Rounds, merges: Sequence[tuple[ClosedRound, float, float]]) -> dict[str, Any]:
        """Return the state for the next syncer, as it will be after `merges` (round, time, duration)."""
        sums = replace(self.sums)
        for merge in merges:
            _count_merge(sums, rounds, *merge)
        saved = SavedStatus(
            sums=sums.to_record(),
            logged=self.logged_values(),
            outliers=self.outliers.to_record(),
            distinct_rows=self._distinct_rows.to_record(),
            time_alone=self._alone,
            warnings=self._warnings,
            peak_lr=self._peak_lr,
        )
        return dict(msgspec.to_builtins(saved, str_keys=True))

    def logged_values(self) -> dict[str, LoggedValue]:
        """Return the newest value of each metric from `session.log()`."""
        return self.logged.of_run()

    def training_loss(self, rounds: Rounds, now: float) -> float | None:
        """Return the mean of the losses that learners have reported recently."""
        recent = (m for m in rounds.members.by_name.values() if now - m.heard_at < RECENT_LOSS_SECONDS)
        losses = [member.loss for member in recent if member.loss is not None]
        return fmean(losses) if losses else None

    def summary(self, rounds: Rounds, state: str, missing_work: str) -> dict[str, Any]:
        """Return the last status, with a row for the forgotten learners, for summary.json."""
        learners = [replace(row, **self._findings(row.name)) for row in learner_rows(rounds)]
        run = replace(self.run_metrics(rounds, state), missing_work=missing_work)
        run = replace(run, warnings=lasting_warnings(run, learners))
        return Status(at=0.0, run=run, learners=learners, logged=self.logged_values()).lasting()

    def _hub_metrics(self, syncer: SyncerState, rounds: Rounds | None, real: float) -> dict[str, Any]:
        broker_error = syncer.broker_problem
        if not broker_error and real - self.echo_at > ECHO_SECONDS:
            broker_error = (
                f"nothing returns from the broker at {self._config.broker}, not even this syncer's own heartbeats: "
                "the connection is down, or the broker is hung; the run continues once it responds"
            )
        storage_problem = syncer.storage_problem
        is_hanging = rounds is not None and syncer.writing_seconds >= rounds.open.latencies.outage_seconds
        if is_hanging and not storage_problem:
            storage_problem = f"no answer for {rounded_time(round(syncer.writing_seconds))}"
        return {
            "steps_total": syncer.steps,
            "missing_work": syncer.missing_work,
            "model_hash": syncer.model_hash,
            "sync_choice": syncer.sync_choice,
            "loss_should_fall": syncer.loss_should_fall,
            "seeder": syncer.seeder,
            "start_wait": syncer.start_wait,
            "max_time_seconds": self._config.max_time,
            "time_used_seconds": round(syncer.time_used_seconds, 3),
            "leader_broker": self._config.broker,
            "broker_error": broker_error,
            "log_error": syncer.spill_problem or (describe_storage_outage(storage_problem) if storage_problem else ""),
        }

    def _measure(self, rounds: Rounds, now: float, *, is_outage: bool) -> None:
        members = rounds.members.by_name.values()
        self.rejections.expire({member.who for member in members if member.state != "left"}, now)
        self.sums.lost_by_cause = self.lost_causes.update(rounds, self.sums.lost_by_cause, now, is_outage=is_outage)
        self._alone.update(rounds)
        if is_outage:
            self._shares.skip_outage(_cycle(rounds))
        for member in rounds.members.live():
            link = member.link
            measured = self._links.setdefault(member.name, {})
            if link.seconds_per_parameter or not measured.get("upload_seconds"):
                measured["upload_seconds"] = round(link.upload_seconds(sum(rounds.sizes)), 4)
                measured["transit_seconds"] = round(link.transit_seconds(max(rounds.sizes)), 4)
            if member.heartbeat is not None:
                measured["downlink_rate"], measured["downlink_needed"] = member.heartbeat.downlink
                self._peak_lr = max(self._peak_lr, member.heartbeat.peak_lr)

    def _learner(self, rounds: Rounds, member: Member, awaited: Collection[str]) -> LearnerMetrics:
        oldest_round = min(rounds.open.by_fragment.values(), key=lambda round_: round_.round_id, default=None)
        answer = oldest_round.answers.get(member.who) if oldest_round else None
        is_done = oldest_round is not None and member.is_done_with(oldest_round.fragment)
        return learner_metrics(
            rounds,
            member,
            joined_at=member.joined_at,
            heard_at=member.heard_at,
            idle=member.is_idle or member.leaving,
            can_answer=member.name in awaited,
            has_answered=is_done or (answer is not None and rounds.open.is_credible(answer)),
            rejected_reason="" if member.state == "left" else self.rejections.repeated(member.who),
            duplicate_of=self.duplicates.duplicate_of.get(member.who, ""),
            zero_deltas=self._zero_deltas.are_all_zero(member.name),
            logged=self.logged.of(member.name),
            **self._findings(member.name),
        )

    def _findings(self, name: str) -> dict[str, Any]:
        """Return a learner's outlier, link and merged-share metrics, which summary.json keeps after it has left."""
        share = {"recent_merged_share": self._shares.by_name.get(name)}
        return self.outliers.metrics(name) | self._links.get(name, {}) | share


def describe_storage_outage(problem: str) -> str:
    return (
        f"the log cannot be written ({problem}); learners continue training, and merging resumes once the storage is "
        f"reachable and has space. If it is lost, {LOST_STORAGE_ADVICE}"
    )


def _planned_distinct_share(rounds: Rounds) -> float:
    """Return the share of distinct rows that the passes so far would give, or 1 if their number is unknown."""
    # Leases are contiguous, so one learner may be in the second pass while another is still in the first.
    counts = rounds.division.counts
    first_pass_share = 1 - counts.repeated_rows / max(1, counts.rows)
    if rounds.shared is None:
        passes = rounds.clock.t * rounds.clock.pacing.passes_per_step
    else:
        # The hashes can be a heartbeat ahead of the count of passes, which matters if an epoch takes only seconds.
        uncounted_steps = HEARTBEAT_SECONDS / (rounds.step_seconds or math.inf)
        uncounted_passes = rounds.shared.job.epochs * uncounted_steps / rounds.settings.steps
        passes = rounds.shared.passes + uncounted_passes if rounds.shared.job.has_epochs else 0.0
        if passes and rounds.shared.job.epochs > 1:  # the uncounted rows may all belong to later passes
            first_pass_share *= rounds.shared.passes / passes
    return min(1 / max(1.0, passes), first_pass_share)


def _short_job(rounds: Rounds) -> dict[str, str]:
    """Return a warning if several learners have merged so rarely that the model may be worse than one machine's."""
    contributors = [row for row in learner_rows(rounds) if row.tokens_merged and row.name != FORGOTTEN]
    if rounds.shared is None or len(contributors) < 2 or _cycle(rounds) >= FEW_CYCLES:
        return {}
    message = (
        f"the whole model was merged fewer than {FEW_CYCLES} times, and a job this short can end with a higher loss "
        "than on one machine; compare the two"
    )
    return {"short_job": message}


def _count_merge(sums: MetricsTracker, rounds: Rounds, closed: ClosedRound, now: float, seconds: float) -> None:
    answered = sum(not answer.is_last for answer in closed.answers)
    sums.steps_between = max(1.0, rounds.clock.schedule.steps_between)
    sums.record_step(rounds.clock.t, len(rounds.members.live()))
    # An idle learner that had no work on the fragment has not missed the round.
    done = {member.who for member in rounds.members.awaited() if member.is_done_with(closed.round.fragment)}
    expected = rounds.may_answer() - len(done - {answer.who for answer in closed.answers})
    sums.record_merge(now, contributors=answered, live=expected, typical_seconds=rounds.step_seconds, seconds=seconds)


def _cycle(rounds: Rounds) -> float:
    return rounds.clock.round_id / rounds.clock.schedule.P


def _waiting_for(syncer: SyncerState, about_hub: dict[str, Any], rounds: Rounds | None) -> str:
    """Return a keyword for what blocks the next merge, such as 'broker', 'storage' or 'learners'; '' if none."""
    if syncer.phase in ("finished", "stopping", "stopped"):
        return ""
    if about_hub["broker_error"]:
        return "broker"
    if about_hub["log_error"]:
        return "storage"
    if rounds is None:
        return "seed" if syncer.seeder else ""
    if syncer.start_wait or rounds.ending.state == "drained":
        return ""
    if len(rounds.members.awaited()) < rounds.settings.quorum:
        return "learners"
    if rounds.is_running and all(member.is_idle for member in rounds.members.live()):
        return "data"
    is_any_closing = any(round_.closes_at is not None for round_ in rounds.open.by_fragment.values())
    return "deltas" if rounds.open.by_fragment and not is_any_closing else ""


class _Wait:
    """Times how long the run has been waiting for the same thing without making progress."""

    def __init__(self, real: float) -> None:
        self._state: tuple[str, float] = ("", 0)
        self._seconds = 0.0
        self._updated_at = real

    def update(self, waiting_for: str, progress: float, real: float) -> float:
        # If this process was suspended, for example with its laptop, the run was not waiting for anybody else.
        self._seconds += min(real - self._updated_at, 2 * HEARTBEAT_SECONDS)
        if not waiting_for or (waiting_for, progress) != self._state:
            self._seconds = 0.0
        self._state = (waiting_for, progress)
        self._updated_at = real
        return self._seconds


def _with_advice(status: Status, advice: Sequence[Advice]) -> Status:
    """Return the status with its `blocked` and `lost_reason` warnings filled in, for readers of Redis or Prometheus."""
    run = status.run
    wasted = {}
    for kind, learner, message in advice:
        if kind == "blocked":
            run = replace(run, blocked=message, blocked_seconds=round(run.waiting_seconds or 0))
        elif kind in ("work_lost", "duplicate_batches", "zero_deltas"):
            wasted[learner] = message
    learners = [replace(row, lost_reason=wasted[row.name]) if row.name in wasted else row for row in status.learners]
    return replace(status, run=run, learners=learners)
