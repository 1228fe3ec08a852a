"""Tracks whether the syncer and the broker are alive, logs outages, and decides when a learner is orphaned. No I/O."""

from __future__ import annotations

import math

from ...common.config import HEARTBEAT_SECONDS, SILENT_HEARTBEATS, LearnerConfig
from ...common.errors import Orphaned
from ...common.log import FIRST_SECONDS, Silence, get_logger
from ...common.net.messages import SyncerHeartbeat
from ..state.identity import Identity
from ..state.mailbox import Mailbox

log = get_logger("learner")

PAUSE_SECONDS = 2.0
"""A longer gap between two turns of the network loop means this process was suspended. Timeouts exclude it."""
BACKLOG_SECONDS = 3.0
"""The downlink has a backlog if heartbeats that queue behind model data lag this far behind the direct ones."""


class SyncerContact:
    """Tracks the syncer's latest heartbeat and its age, which excludes any time that this process was suspended."""

    def __init__(self, config: LearnerConfig, me: Identity, mailbox: Mailbox) -> None:
        self.heartbeat: SyncerHeartbeat | None = None
        self.bulk_heartbeat: SyncerHeartbeat | None = None
        """The latest heartbeat on the bulk plane, where it queues behind all chunks that were sent before it."""
        self.clock_offset = 0.0
        """The syncer's clock minus this process's, less the one-way delay."""
        self._config = config
        self._me = me
        self._mailbox = mailbox
        self._heartbeat_at = self._ticked_at = self._connected_at = 0.0
        self._busy_at = -math.inf
        self._busy_seconds = 0.0
        """For how long a syncer has been busy since the last regular heartbeat."""
        self._no_heartbeat = Silence()
        self._not_accepted = Silence()

    def receive(self, heartbeat: SyncerHeartbeat, now: float) -> None:
        if self._no_heartbeat.end():
            log.info("syncer_heard_again", learner=self._me.name, seconds=round(self.silent_seconds(now), 1))
        # The broker replays the newest heartbeat for each new subscriber, so a replay says nothing about the clock.
        is_replay = self.heartbeat is not None and heartbeat.sent_at == self.heartbeat.sent_at
        if not is_replay:
            self.clock_offset = heartbeat.sent_at - now
        self.heartbeat = heartbeat
        self._heartbeat_at = now
        self._busy_seconds = 0.0

    def note_busy(self, heard_at: float) -> None:
        """Record a heartbeat of a busy syncer.

        The orphan timeout pauses, but does not restart. Otherwise, a syncer that crashes in each recovery would keep
        this learner from ever saving its copy of the model.
        """
        if heard_at <= self._busy_at:
            return
        if self.is_busy(heard_at):
            self._busy_seconds += heard_at - self._busy_at
        self._busy_at = heard_at
        self._mailbox.connection.note_progress(heard_at)

    def is_busy(self, now: float) -> bool:
        """Return whether the only syncer that is heard is reading or writing the model."""
        is_recent = now - self._busy_at < SILENT_HEARTBEATS * HEARTBEAT_SECONDS
        return is_recent and not self.is_live(now)

    @property
    def has_heartbeats_on_both_planes(self) -> bool:
        """Whether both downlinks work: the current syncer's heartbeats have arrived on the control and bulk sockets."""
        if self.heartbeat is None or self.bulk_heartbeat is None:
            return False
        return self.bulk_heartbeat.term == self.heartbeat.term

    @property
    def drained_at(self) -> float:
        """The local time up to which downloads are settled: each chunk sent earlier has either arrived or been lost."""
        if self.heartbeat is None or self.bulk_heartbeat is None or self.heartbeat.syncer != self.bulk_heartbeat.syncer:
            return -math.inf
        return self.bulk_heartbeat.sent_at - self.clock_offset

    @property
    def has_backlog(self) -> bool:
        return (
            self.heartbeat is not None
            and self.heartbeat.sent_at - self.clock_offset - self.drained_at > BACKLOG_SECONDS
        )

    def silent_seconds(self, now: float) -> float:
        return now - self._heartbeat_at

    def is_live(self, now: float) -> bool:
        return self.silent_seconds(now) < SILENT_HEARTBEATS * HEARTBEAT_SECONDS

    def exclude_pause(self, now: float) -> None:
        """Keep the time that this process was suspended from counting toward timeouts. Call it at each tick."""
        if self._ticked_at and now - self._ticked_at > PAUSE_SECONDS:
            self._heartbeat_at += now - self._ticked_at
            self._connected_at += now - self._ticked_at
        self._ticked_at = now

    def orphan_error(self, now: float) -> Orphaned | None:
        """Return an error if no heartbeat has arrived within the orphan timeout.

        If the run has probably finished in the meantime, the error says how to get the final model.
        """
        config = self._config
        heartbeat = self.heartbeat
        silent = self.silent_seconds(now)
        if heartbeat is None or silent - self._busy_seconds <= config.orphan_timeout_seconds:
            return None
        message = (
            f"{config.name} received no heartbeat from run {heartbeat.run} for {config.orphan_timeout_seconds:g} s"
        )
        if self._mailbox.connection.refusal:
            message += f": {self._mailbox.connection.refusal}"
        return Orphaned(message + self._final_model_hint(silent))

    def _final_model_hint(self, silent_seconds: float) -> str:
        """Return a clause that says where the final model is, if the run has probably finished; otherwise ''."""
        heartbeat = self.heartbeat
        if heartbeat is None:
            return ""
        ahead = silent_seconds / heartbeat.step_seconds if heartbeat.step_seconds else 0.0
        should_have_ended = heartbeat.state == "running" and heartbeat.t + ahead >= heartbeat.steps
        was_ending = heartbeat.state in ("draining", "finished") or bool(heartbeat.model_hash)
        if not (was_ending or should_have_ended):
            return ""
        return (
            f"; the run was at step {heartbeat.t} of {heartbeat.steps} and has probably finished: its final model "
            "is model.safetensors in its syncer's folder; while `diloco syncer --serve-finished --broker "
            f"{self._config.broker.split(',')[0]} --dir FOLDER` runs there, a restarted learner receives it"
        )

    def note_connected(self, now: float) -> None:
        """Record that the broker accepts this learner's messages. Also called during the join, to suppress warnings."""
        if self._not_accepted.end():
            log.info("broker_accepts_again", learner=self._me.name, seconds=round(now - self._connected_at, 1))
        self._connected_at = now

    def log_silence(self, now: float) -> None:
        """Warn, at growing intervals, that no heartbeat arrives or that the broker accepts no messages."""
        silent = self.silent_seconds(now)
        if self._no_heartbeat.report_due(silent):
            fields = {"learner": self._me.name, "seconds": round(silent, 1)}
            if self.is_busy(now):
                log.info("syncer_busy", **fields, message="merging pauses while the syncer reads or writes the model")
            else:
                log.warning("syncer_silent", **fields, message=self._silence(silent))
        elif silent < FIRST_SECONDS and self._not_accepted.report_due(now - self._connected_at):
            seconds = now - self._connected_at
            why = self._mailbox.connection.refusal or "is one of its ports blocked?"
            message = (
                f"heartbeats of run {self._me.run} arrive, but the broker at {self._config.broker} has accepted no "
                f"message from {self._me.name} for {seconds:.0f} s: {why}"
            )
            log.warning("broker_accepts_nothing", learner=self._me.name, seconds=round(seconds, 1), message=message)

    def _silence(self, seconds: float) -> str:
        why = f" ({self._mailbox.connection.refusal})" if self._mailbox.connection.refusal else ""
        silence = f"no heartbeat of run {self._me.run} has arrived from {self._config.broker} for {seconds:.0f} s{why}"
        if self._me.role != "learner":
            return f"{silence}; the observed model stays at its latest version until heartbeats resume"
        if hint := self._final_model_hint(seconds):
            silence += f"{hint}. If it has not finished,"
        else:
            silence += ";"
        limit = self._config.orphan_timeout_seconds
        return (
            f"{silence} {self._me.name} continues training and sends its work once heartbeats resume, or saves the "
            f"global model and exits after {limit:g} s; before then, restore the network, the broker or the syncer. If "
            "the run's storage is lost, wait for that file: a new run can continue from it with --init"
        )
