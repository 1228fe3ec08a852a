"""A learner's LearnerHeartbeat and Goodbye messages: its regular heartbeats, and its departure. No I/O.

A message with any value out of range is rejected entirely, and its sender is then considered lost. Every value is
therefore clamped to its range here.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator
from dataclasses import dataclass

from ...common.config import HEARTBEAT_SECONDS, MIN_HEARTBEAT_SECONDS, heartbeat_interval
from ...common.data.corpus import DataReport
from ...common.log import get_logger
from ...common.net.messages import (
    GOODBYE_REASONS,
    MAX_LOSS,
    MAX_LR,
    METRICS_SECONDS,
    Goodbye,
    LearnerHeartbeat,
    Metrics,
    Stop,
)
from ...common.printable import first_names
from ...common.schema import MAX_COUNT, MAX_SECONDS
from ..state.counters import Counts
from ..state.identity import Identity
from ..state.mailbox import Mailbox, TrainingStatus
from ..state.timing import StepTimes
from .last_deltas import LastDeltaUploader
from .outbox import Outbox
from .public_model import PublicModel
from .syncer_contact import SyncerContact

log = get_logger("learner")

LEAVE_SECONDS = 5.0
"""How long a learner that leaves mid-run waits for the syncer to confirm the deltas that it had requested."""
HURRY_SECONDS = 1.0
"""How long a learner waits for its last messages to be sent when it leaves because of an error or Ctrl-C."""
ABSENT_SECONDS = 1.0
"""How long a leaving learner waits for an unreachable broker before it exits without a Goodbye."""
ROW_COUNTS_GROWTH = 1.05
ROW_COUNTS_SECONDS = 60.0
"""Row counts are sent when the steps have grown by ROW_COUNTS_GROWTH, or else after ROW_COUNTS_SECONDS."""
_UNCONFIRMED = (
    "the syncer has not confirmed the last values of session.log(), so the summary and `diloco export --best` may "
    "ignore them; it was unreachable, or the run had ended. The syncer of a finished run waits ten minutes for a "
    "script that has logged before, and otherwise 30 s"
)


@dataclass(frozen=True)
class ByteCounts:
    """The sockets' total bytes sent and received, and the number of lost incoming messages (`gaps`)."""

    bytes_up: int = 0
    bytes_down: int = 0
    gaps: int = 0


class HeartbeatReporter:
    """Builds a learner's heartbeats and Metrics messages, and decides when they are due."""

    def __init__(self, me: Identity, mailbox: Mailbox, contact: SyncerContact) -> None:
        self._me = me
        self._mailbox = mailbox
        self._contact = contact
        self.downlink = (0.0, 0.0)
        """The achieved and the required download rate in bytes per second, or zeros unless the link is saturated."""
        self.download_seconds = 0.0
        self._is_member = False
        self._sent_at = 0.0
        self._due = 0.0
        self._has_reported_speed = self._has_reported_leaving = self._has_reported_end = False
        self._has_reported_finding = False
        self.was_member = False
        """Whether this learner was ever admitted as a member. Only then does the syncer accept its metrics."""
        self._metrics_due = 0.0
        self._metrics_sent = 0
        self._row_counts_sent: tuple[tuple[int, int], ...] = ()
        self._row_counts_due_steps = 0.0
        self._row_counts_due_at = 0.0
        self._remaining: tuple[int, ...] | None = None
        self._was_waiting_with: DataReport | None = None

    def begin(self, *, is_member: bool) -> None:
        """Start reporting after admission. Observers, and learners that join a finished run, send no heartbeats."""
        self._is_member = is_member
        self._due = 0.0
        self.was_member |= is_member

    def note_answer(self) -> None:
        """Bring the next heartbeat forward now that a delta is ready, if the syncer needs it."""
        if not self._has_reported_speed:
            self._due = 0.0
        elif self._mailbox.work.shard_queues:  # or a crash would make others repeat rows that were merged
            self._due = min(self._due, self._sent_at + MIN_HEARTBEAT_SECONDS)

    def due(self, model: PublicModel, traffic: ByteCounts, now: float) -> Iterator[LearnerHeartbeat | Stop]:
        if not self._is_member:
            return
        status = self._mailbox.status
        if status is not None and status.times.step_seconds > 0 and not self._has_reported_speed:
            self._has_reported_speed = True
            self._due = now  # the first call may be waiting for this measurement
        if self._mailbox.unmerged is not None and not self._has_reported_leaving:
            self._has_reported_leaving = True
            self._due = now  # a round may be waiting for this learner
        if status is not None and status.remaining != self._remaining:
            self._remaining = status.remaining
            self._due = now  # the end of the run may be waiting for this
        if self._mailbox.work.finding and not self._has_reported_finding:
            self._has_reported_finding = True
            self._due = now  # the learners train on batches that are too small until the syncer knows
        report = self._mailbox.work.report
        if report is not None and report.is_waiting and report != self._was_waiting_with:
            # A reader that continues without a lease changes its report with each batch.
            has_just_run_out = self._was_waiting_with is None
            self._due = min(self._due, now if has_just_run_out else self._sent_at + MIN_HEARTBEAT_SECONDS)
        self._was_waiting_with = report if report is not None and report.is_waiting else None
        if now >= self._due:
            self._sent_at = now
            self._due = now + heartbeat_interval(status.times.step_seconds if status else 0.0, HEARTBEAT_SECONDS)
            # Read first, so that the heartbeat that precedes a Stop includes the learner's last step.
            wants_stop = self._mailbox.wants_stop
            yield self._heartbeat(model, traffic, now)
            if wants_stop:
                yield Stop(run=self._me.run, name=self._me.name)

    def metrics(self, now: float, *, is_finished: bool, is_last: bool) -> Iterator[Metrics]:
        """Yield a message with the unconfirmed logged values, warnings and sample of rows, if one is due."""
        pending = self._mailbox.metrics
        if is_last:
            self.warn_unconfirmed()
        is_delaying_close = bool(self._mailbox.leaving) and pending.count > self._metrics_sent
        is_due = is_delaying_close or (self._contact.is_live(now) and now >= self._metrics_due)
        # A script that logs is likely to evaluate the final model, which can take minutes. Empty messages keep the
        # syncer from exiting in the meantime.
        may_be_evaluating = is_finished and pending.has_logged and not is_last
        row_counts: tuple[tuple[int, int], ...] = ()
        if self.was_member and (is_due or is_last):
            row_counts = self._take_due_row_counts(now, is_ending=is_finished or is_last)
        if row_counts or (self.was_member and is_due and (pending.has_values or may_be_evaluating)):
            loader_kind = self._mailbox.row_tally.loader_kind
            message = Metrics(
                **self._me.sender, **pending.unconfirmed(), row_counts=row_counts, loader_kind=loader_kind
            )
            self._metrics_due = now + METRICS_SECONDS
            self._metrics_sent = message.upload
            yield message

    def _take_due_row_counts(self, now: float, *, is_ending: bool) -> tuple[tuple[int, int], ...]:
        """Return the row counts if they are due, and note them as sent. A later report makes up for a lost one."""
        counts = self._mailbox.row_tally.counts
        status = self._mailbox.status
        steps = status.counts.steps if status else 0
        has_changed = counts is not self._row_counts_sent
        has_grown = steps >= self._row_counts_due_steps
        is_overdue = now >= self._row_counts_due_at
        is_due = has_changed if is_ending else (has_changed and has_grown) or is_overdue
        if not (counts and is_due):
            return ()
        self._row_counts_sent = counts
        self._row_counts_due_steps = ROW_COUNTS_GROWTH * steps
        self._row_counts_due_at = now + ROW_COUNTS_SECONDS
        return counts

    def warn_unconfirmed(self) -> None:
        """Warn about logged metrics that the syncer has not confirmed by the time the learner leaves."""
        if names := [name for name, *_ in self._mailbox.metrics.unconfirmed()["values"]]:
            log.warning("metrics_not_sent", learner=self._me.name, names=first_names(names), message=_UNCONFIRMED)

    def current(self, model: PublicModel, traffic: ByteCounts, now: float) -> LearnerHeartbeat | None:
        """Return a heartbeat even if none is due, or None if this process is not a member. Changes no state."""
        return self._heartbeat(model, traffic, now) if self._is_member else None

    def last(self, model: PublicModel, traffic: ByteCounts, now: float) -> Iterator[LearnerHeartbeat]:
        """Yield one final report with the total traffic and time, when the learner leaves or holds the final model."""
        if self._is_member and not self._has_reported_end:
            self._has_reported_end = True
            yield self._heartbeat(model, traffic, now)

    def _heartbeat(self, model: PublicModel, traffic: ByteCounts, now: float) -> LearnerHeartbeat:
        before_join = TrainingStatus(Counts(), StepTimes(now, now), None, (0,) * model.plan.P)
        is_leaving = self._mailbox.unmerged is not None  # read first, so that it comes with the final status
        posted, global_step = self._mailbox.status_and_step(now)
        status = posted or before_join
        counts = status.counts
        times = status.times
        fragments = model.fragments()
        held = fragments if len(fragments) == model.plan.P else []
        rate, needed = self.downlink
        return LearnerHeartbeat(
            **self._me.sender,
            term=model.term,
            local_steps=_count(counts.steps),
            tokens=_count(counts.tokens),
            step_seconds=_seconds(times.step_seconds),
            last_step_age_seconds=_seconds(now - times.last_step_at),
            inner_seconds=_seconds(times.inner_seconds),
            session_seconds=_seconds(times.session_seconds),
            since_first_step_seconds=_seconds(now - times.started_at),
            loss=_loss(status.loss),
            versions=status.versions,
            digests=tuple(public.digest[:16] for public in held),
            digest_versions=tuple(public.version for public in held),
            bytes_up=_count(traffic.bytes_up),
            bytes_down=_count(traffic.bytes_down),
            gaps=_count(traffic.gaps),
            echo=_seconds(now + self._contact.clock_offset),
            downlink=(_count(round(rate)), _count(round(needed))),
            download_seconds=_seconds(self.download_seconds),
            leaving=is_leaving,
            t=_count(global_step),
            remaining=status.remaining,
            first_losses=status.first_losses,
            data=self._mailbox.work.report,
            awaits_rows=status.awaits_rows,
            peak_lr=min(status.peak_lr, MAX_LR),
            optimizer=status.optimizer[:64],
            first_step_seconds=_seconds(times.first_step_seconds),
            mean_step_seconds=_seconds(times.mean_step_seconds),
            batch_share=times.batch_share,
            mean_batch_share=times.mean_batch_share,
            finding=self._mailbox.work.finding,
        )


class Departure:
    """Ends a membership once the script has called close(): first the last deltas, if any, and then the Goodbye."""

    def __init__(self, me: Identity, mailbox: Mailbox, contact: SyncerContact, outbox: Outbox) -> None:
        self._me = me
        self._mailbox = mailbox
        self._contact = contact
        self._outbox = outbox
        self._leaving_since: float | None = None
        self.last_deltas: LastDeltaUploader | None = None

    def due_last_deltas(self, now: float, outdated: Collection[int], *, is_current: bool) -> LastDeltaUploader | None:
        """Return the uploader of a leaving learner's unmerged work, or None if no such work was handed over.

        Deltas that can no longer be merged are dropped: those of the `outdated` fragments, whose baseline may not be
        the run's, and all of them if the run has discarded this whole model (`is_current` is False).
        """
        work = self._mailbox.unmerged
        heartbeat = self._contact.heartbeat
        if work is None or heartbeat is None:
            return None
        last = self.last_deltas = self.last_deltas or LastDeltaUploader(work, self._outbox.sender)
        last.skip(outdated)
        why = ""
        if not is_current or self._mailbox.failure or heartbeat.state == "finished":
            last.cancel()
        elif heartbeat.state == "stopping":
            why = "the syncer is stopping; stop the learners first"
        elif now >= work.deadline:
            why = "the notice period ended; raise --notice-seconds or DILOCO_NOTICE_SECONDS"
        elif not self._contact.is_live(now):
            why = "the syncer is silent"
        if why and last.missing:
            log.warning("last_deltas_unconfirmed", learner=self._me.name, fragments=len(last.missing), message=why)
            last.cancel()
        return last

    def awaits_receipt(self, now: float, notice_seconds: float) -> bool:
        """Return whether a leaving learner stays until the syncer has confirmed its logged values.

        An evaluation decides the best model, and a script typically logs its last one right before close(). So it is
        worth the notice period, in which a crashed syncer can restart. Other values get time for one round trip.
        """
        mailbox = self._mailbox
        if not (mailbox.leaving and mailbox.metrics.has_values):
            return False
        if self._leaving_since is None:
            self._leaving_since = now
        is_orderly = mailbox.leaving in ("left", "finished") and mailbox.failure is None
        # A syncer that stops alone is probably being restarted, unless the run is over.
        is_shutdown = self._is_syncer_stopping and (mailbox.must_leave or mailbox.final is not None)
        if is_orderly and mailbox.metrics.has_evaluation and not is_shutdown:
            noticed_at = self._leaving_since if mailbox.preempted_at is None else mailbox.preempted_at
            if now < noticed_at + notice_seconds:
                return True
        return now < self._leaving_since + HURRY_SECONDS

    @property
    def _is_syncer_stopping(self) -> bool:
        return self._contact.heartbeat is not None and self._contact.heartbeat.state == "stopping"

    def due_goodbye(self, now: float) -> Goodbye | None:
        """Return the Goodbye of a leaving learner, once the syncer has its deltas or the deadline has passed."""
        reason = self._mailbox.leaving
        if not reason:
            return None
        deadline = self._deadline(now)
        if (work := self._mailbox.unmerged) is not None:
            if self.last_deltas is None or self.last_deltas.missing:
                return None
            deadline = min(deadline, work.deadline)
        has_work = self._outbox.sender.busy or (reason == "left" and self._outbox.unconfirmed > 0)
        return None if now < deadline and has_work else goodbye(self._me, reason, self._mailbox.status)

    def gives_up(self, now: float, *, is_member: bool) -> bool:
        """Return whether a leaving learner should exit without a Goodbye, because no broker is reachable."""
        if not self._mailbox.leaving or now < self._deadline(now, ABSENT_SECONDS):
            return False
        if is_member and self._mailbox.final is None:  # after the end, the broker may well be gone
            log.warning("goodbye_not_sent", learner=self._me.name, answers_unconfirmed=self._outbox.unconfirmed)
        return True

    def _deadline(self, now: float, most_seconds: float = LEAVE_SECONDS) -> float:
        if self._leaving_since is None:
            self._leaving_since = now
        patience = LEAVE_SECONDS if self._mailbox.leaving == "left" and not self._is_syncer_stopping else HURRY_SECONDS
        return self._leaving_since + min(patience, most_seconds)


def goodbye(me: Identity, reason: str, status: TrainingStatus | None) -> Goodbye:
    """Build the Goodbye message with the final counters. An unknown `reason` is sent as "stopped"."""
    counts = status.counts if status is not None else Counts()
    return Goodbye(
        **me.sender,
        reason=reason if reason in GOODBYE_REASONS else "stopped",
        local_steps=_count(counts.steps),
        tokens=_count(counts.tokens),
    )


def _count(value: int) -> int:
    return min(max(int(value), 0), MAX_COUNT)


def _seconds(value: float) -> float:
    """Clamp a duration. It becomes 0 if it is non-finite, or negative because a clock went backward."""
    value = float(value)
    return min(max(value, 0.0), MAX_SECONDS) if math.isfinite(value) else 0.0


def _loss(value: float | None) -> float | None:
    """Return the loss, clamped to its range; None if there is none or it is not finite."""
    if value is None or not math.isfinite(value):
        return None
    return min(max(float(value), -MAX_LOSS), MAX_LOSS)
