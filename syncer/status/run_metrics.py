"""Run metrics (docs/reference/glossary.md): uptime, merge participation and bandwidth, as running sums.

The metrics of a run and of its learners are derived here from these sums and from the rounds.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, fields, replace
from typing import Any

from ...common.net.capacity import mbit
from ...common.run.metrics import ADDITIVE, FORGOTTEN, LOST_CAUSES, LearnerMetrics, RunMetrics
from ..rounds.ledger import TokenAccount
from ..rounds.membership import Member
from ..rounds.rounds import Rounds


@dataclass(kw_only=True)
class RunSums:
    """The stored fields of a `MetricsTracker`."""

    merges: int = 0
    contributions: int = 0
    """Number of merged deltas."""
    participation_sum: float = 0.0
    late_seconds: float = 0.0
    """The downtime: the total time by which gaps between merges exceeded twice the usual interval."""
    longest_gap_seconds: float = 0.0
    merge_seconds: float = 0.0
    bytes_f32_allreduce: int = 0
    lost_by_cause: dict[str, int] = field(default_factory=dict)
    """Lost tokens whose cause is known. Replaced on each change, since copies of this object share it."""
    first_merge_seconds: float | None = None
    last_merge_seconds: float | None = None
    """The run time at the latest merge, in seconds; None before the first merge."""
    counted_step: int = 0
    """The global step up to which `bytes_f32_allreduce` is counted."""
    saved_seconds: float = 0.0
    """The run time at which these sums were stored."""


@dataclass
class MetricsTracker(RunSums):
    """Accumulates a run's time, uptime, participation and traffic. `parameters` is the model's size, N.

    Run time is counted from the first inner step. That moment moves back whenever a learner reports an earlier one:
    learners keep training while the syncer is down or disconnected, and that time must count as well.
    """

    parameters: int
    steps_between: float
    """Usual global steps between two merges: the sync interval divided by the number of fragments, but at least 1."""
    first_step_at: float | None = None
    now: float = 0.0
    _is_paused: bool = False
    _before_pause: tuple[float, float] = (0.0, -math.inf)
    """The run time at `pause`, and what `first_step_at` would be without the pause."""

    def pause(self) -> None:
        """Stop the run time until a learner trains. As in a new run, the learners' startup does not count."""
        seconds = self._run_seconds(self.now)
        self._is_paused = True
        self._before_pause = (seconds, self.now - seconds)

    def record_first_step(self, now: float, since_first_step_seconds: float) -> None:
        """Record how long ago a learner's first step began. Run time starts at the earliest one."""
        self.now = now
        seconds_before, earliest = self._before_pause
        if self._is_paused:
            self.first_step_at = now - seconds_before
            self._is_paused = since_first_step_seconds <= 0
        if since_first_step_seconds > 0:
            began = now - since_first_step_seconds
            began = min(began, max(began - seconds_before, earliest))
            self.first_step_at = began if self.first_step_at is None else min(began, self.first_step_at)

    def record_outage(self, now: float, seconds: float) -> None:
        """Record that a learner has trained for `seconds` since the previous syncer's last log entry."""
        self.first_step_at = now - max(self._run_seconds(now), self.saved_seconds + seconds)

    def record_step(self, t: int, live: int) -> None:
        """Add the traffic that data-parallel training would need up to step `t`: 2 (live - 1) 4 N bytes per step."""
        if t > self.counted_step:
            self.bytes_f32_allreduce += (t - self.counted_step) * 2 * max(0, live - 1) * 4 * self.parameters
            self.counted_step = t

    def record_merge(self, now: float, *, contributors: int, live: int, typical_seconds: float, seconds: float) -> None:
        self.merges += 1
        self.contributions += contributors
        self.participation_sum += min(1.0, contributors / max(1, live))
        self.merge_seconds += seconds
        at = self._run_seconds(now)
        if self.first_merge_seconds is None:
            self.first_merge_seconds = at
        if self.last_merge_seconds is not None:
            gap = at - self.last_merge_seconds
            self.longest_gap_seconds = max(self.longest_gap_seconds, gap)
            self.late_seconds += max(0.0, gap - 2 * self.steps_between * typical_seconds)
        self.last_merge_seconds = at

    def to_summary(self) -> dict[str, Any]:
        seconds = self._run_seconds(self.now)
        first = self.first_merge_seconds
        return {
            "merges": self.merges,
            "seconds": round(seconds, 3),
            "uptime": round(1 - min(1.0, self.late_seconds / seconds), 4) if seconds else 0.0,
            "merge_participation": round(self.participation_sum / self.merges, 4) if self.merges else 0.0,
            "longest_merge_gap_seconds": round(self.longest_gap_seconds, 3),
            "merge_seconds_mean": round(self.merge_seconds / self.merges, 6) if self.merges else 0.0,
            "seconds_to_first_merge": None if first is None else round(first, 3),
            "bytes_f32_allreduce": self.bytes_f32_allreduce,
        }

    def to_record(self) -> RunSums:
        """Return the sums for a resumed run, with elapsed time in place of process-specific clock readings."""
        sums = RunSums(**{each.name: getattr(self, each.name) for each in fields(RunSums)})
        return replace(sums, saved_seconds=self._run_seconds(self.now))

    def restore(self, saved: RunSums, now: float) -> None:
        vars(self).update(vars(saved))
        self.first_step_at = now - saved.saved_seconds
        self.now = now

    def _run_seconds(self, now: float) -> float:
        return 0.0 if self.first_step_at is None else max(0.0, now - self.first_step_at)


def learner_rows(rounds: Rounds) -> list[LearnerMetrics]:
    """Return the metrics of each learner name, including former members."""
    members = rounds.members.by_name
    return [
        learner_metrics(rounds, members.get(name) or Member(name, 0, joined_at=0.0, heard_at=0.0, state="gone"))
        for name in sorted({*rounds.accounts.ledger.names(), *members})
    ]


def learner_metrics(rounds: Rounds, member: Member, **more: Any) -> LearnerMetrics:
    """Return a learner's metrics, with counters summed over its incarnations. `more` supplies additional fields."""
    account = _settled(rounds.accounts.ledger.account(member.name), rounds)
    settled = account.merged + account.lost
    return LearnerMetrics(
        name=member.name,
        incarnation=member.incarnation,
        state=member.state,
        rejected=member.rejected,
        host=member.process.host,
        device=member.process.device,
        pid=member.process.pid,
        step_seconds=round(member.step_seconds, 6),
        loss=member.loss,
        loss_step=member.heard_step,
        merged_share=round(account.merged / settled, 4) if settled else None,
        rtt_ms=round(member.link.rtt_seconds * 1000, 1) or None,
        uplink_mbit=mbit(member.link.bytes_per_second) or None,
        **account.metrics(),
        **rounds.members.counters.of(member.name),
        **more,
    )


def run_metrics(rounds: Rounds, metrics: MetricsTracker, state: str) -> RunMetrics:
    """Return the run's metrics for summary.json. `StatusTracker` adds those of the syncer and its hub."""
    total = _settled(rounds.accounts.ledger.total(), rounds)
    able = rounds.may_answer()
    settings = rounds.settings
    members = rounds.members
    counters = members.counters.total()
    passes = None
    passes_total = settings.steps * rounds.clock.pacing.passes_per_step
    if (shared := rounds.shared) is not None:
        passes = round(shared.passes, 4) if shared.job.has_epochs else None
        passes_total = shared.planned_passes if shared.job.has_epochs else 0.0
    # The summary needs the last step time, to explain why a learner's work was lost.
    step_seconds = rounds.step_seconds if state == "running" else rounds.clock.step_seconds
    return RunMetrics(
        run=settings.run,
        state=state,
        term=rounds.term,
        step=rounds.clock.t,
        steps_total=settings.steps,
        passes=passes,
        steps_per_second=None
        if rounds.shared is None
        else round(rounds.shared.fraction_per_second * settings.steps, 6),
        passes_total=round(passes_total, 4) or None,
        dataset_rows=None if rounds.shared is None else rounds.shared.job.dataset_size or None,
        ended_early=rounds.ending.ended_early,
        sync_every=rounds.clock.schedule.H,
        sync_choice=rounds.clock.sync_choice,
        cycles=rounds.clock.round_id // rounds.clock.schedule.P,
        quorum=settings.quorum,
        quorum_state=f"{able} of {settings.quorum}" if able < settings.quorum else "met",
        learners_live=len(members.live()),
        typical_step_seconds=round(step_seconds, 6),
        calls_open=len(rounds.open.by_fragment),
        durable_version=sum(rounds.accounts.versions),
        merge_interval_seconds=round(max(1.0, rounds.clock.schedule.steps_between) * rounds.step_seconds, 6),
        useful_share=round(total.merged / total.reported, 4) if total.reported else 0.0,
        bytes_up=counters["bytes_up"],
        bytes_down=counters["bytes_down"],
        **total.metrics(),
        **_lost_metrics(metrics.lost_by_cause, total.lost, is_finished=state == "finished"),
        **_forgotten_metrics(rounds),
        **metrics.to_summary(),
    )


def _forgotten_metrics(rounds: Rounds) -> dict[str, Any]:
    counters = rounds.members.counters
    sums = counters.of(FORGOTTEN) | rounds.accounts.ledger.account(FORGOTTEN).metrics()
    return {"forgotten_learners": counters.forgotten} | {f"forgotten_{name}": sums[name] for name in ADDITIVE}


def _settled(account: TokenAccount, rounds: Rounds) -> TokenAccount:
    """Return `account`, with its pending tokens counted as lost if the run's last rounds are over."""
    is_over = rounds.ending.state == "drained"
    return replace(account, pending=0, lost=account.lost + account.pending) if is_over else account


def _lost_metrics(known: dict[str, int], total: int, *, is_finished: bool) -> dict[str, Any]:
    """Split `total` lost tokens into the `tokens_lost_*` metrics. The counts by cause in `known` may lag behind it."""
    metrics = dict.fromkeys(LOST_CAUSES, 0)
    for cause in reversed(LOST_CAUSES):
        metrics[cause] = min(known.get(cause, 0), total - sum(metrics.values()))
    newest_cause = "left" if is_finished else max(("late", "overwritten"), key=metrics.__getitem__)
    metrics[newest_cause] += total - sum(metrics.values())
    return {f"tokens_lost_{cause}": tokens for cause, tokens in metrics.items()}
