"""Tracks whether the syncer and the broker are alive, logs outages, and decides when a learner is orphaned. No I/O."""

from __future__ import annotations

import math
from collections import Counter

from ...common.config import BEAT_SECONDS, SILENT_BEATS, LearnerConfig
from ...common.errors import Orphaned
from ...common.log import FIRST_SECONDS, Silence, get_logger
from ...common.net.messages import Beat
from ..state.identity import Identity
from ..state.mailbox import Mailbox

log = get_logger("learner")

PAUSE_SECONDS = 2.0
"""A longer interval between two ticks means that this process itself was suspended."""
BACKLOG_SECONDS = 3.0
"""The downlink has a backlog if heartbeats on the bulk plane lag this far behind those on the control plane."""


class SyncerContact:
    """The latest heartbeat and its age. Ages exclude the time during which this process was suspended."""

    def __init__(self, config: LearnerConfig, me: Identity, mailbox: Mailbox) -> None:
        self.beat: Beat | None = None
        self.bulk_beat: Beat | None = None
        """The latest heartbeat on the bulk plane, where it queues behind all chunks that were sent before it."""
        self.clock_offset = 0.0
        """The syncer's clock minus this process's, less the one-way delay."""
        self._config, self._me, self._mailbox = config, me, mailbox
        self._beat_at = self._ticked_at = self._proven_at = 0.0
        self._rescue_at = -math.inf
        self._no_beat, self._not_accepted = Silence(), Silence()

    def receive(self, beat: Beat, now: float) -> None:
        if self._no_beat.end():
            log.info("syncer_heard_again", learner=self._me.name, seconds=round(self.silent_seconds(now), 1))
        if self.beat is None or beat.sent_at != self.beat.sent_at:  # the broker repeats heartbeats for new subscribers
            self.clock_offset = beat.sent_at - now
        self.beat, self._beat_at = beat, now

    @property
    def drained_at(self) -> float:
        """When the latest bulk heartbeat would have arrived on an idle link."""
        if self.beat is None or self.bulk_beat is None or self.beat.syncer != self.bulk_beat.syncer:
            return -math.inf
        return self.bulk_beat.sent_at - self.clock_offset

    @property
    def has_backlog(self) -> bool:
        return self.beat is not None and self.beat.sent_at - self.clock_offset - self.drained_at > BACKLOG_SECONDS

    def silent_seconds(self, now: float) -> float:
        return now - self._beat_at

    def is_live(self, now: float) -> bool:
        return self.silent_seconds(now) < SILENT_BEATS * BEAT_SECONDS

    def note_rescue(self, now: float) -> None:
        """Restart the orphan timeout, because `diloco rescue` is running."""
        self._rescue_at = now

    def exclude_pause(self, now: float) -> None:
        """Call at each tick. While this process was stopped or swapped out, missing messages prove nothing."""
        if self._ticked_at and now - self._ticked_at > PAUSE_SECONDS:
            self._beat_at += now - self._ticked_at
            self._proven_at += now - self._ticked_at
        self._ticked_at = now

    def orphan_error(self, now: float) -> Orphaned | None:
        """Return an error if no heartbeat has arrived within the orphan timeout.

        If the run has probably finished in the meantime, the error says how to get the final model.
        """
        config, beat, silent = self._config, self.beat, self.silent_seconds(now)
        if beat is None or min(silent, now - self._rescue_at) <= config.orphan_timeout_seconds:
            return None
        sentence = f"{config.name} received no heartbeat from run {beat.run} for {config.orphan_timeout_seconds:g} s"
        if self._mailbox.refusal:
            sentence += f": {self._mailbox.refusal}"
        ahead = silent / beat.step_seconds if beat.step_seconds else 0.0
        if beat.state in ("draining", "finished") or (beat.state == "running" and beat.t + ahead >= beat.steps):
            sentence += (
                f"; the run was at step {beat.t} of {beat.steps} and has probably finished: its final model is "
                "model.safetensors in its syncer's folder; while `diloco syncer --broker "
                f"{config.broker.split(',')[0]} --dir FOLDER` runs there, a restarted learner receives it"
            )
        return Orphaned(sentence)

    def note_proof(self, now: float) -> None:
        """Record that the broker accepts this learner's messages. Also called during the join, to suppress warnings."""
        if self._not_accepted.end():
            log.info("broker_accepts_again", learner=self._me.name, seconds=round(now - self._proven_at, 1))
        self._proven_at = now

    def log_silence(self, now: float) -> None:
        """Warn, at growing intervals, that no heartbeat arrives or that the broker accepts no messages."""
        silent = self.silent_seconds(now)
        if self._no_beat.report_due(silent):
            log.warning(
                "syncer_silent", learner=self._me.name, seconds=round(silent, 1), sentence=self._silence(silent)
            )
        elif silent < FIRST_SECONDS and self._not_accepted.report_due(now - self._proven_at):
            seconds = now - self._proven_at
            why = self._mailbox.refusal or "is one of its ports blocked?"
            sentence = (
                f"heartbeats of run {self._me.run} arrive, but the broker at {self._config.broker} has accepted no "
                f"message from {self._me.name} for {seconds:.0f} s: {why}"
            )
            log.warning("broker_accepts_nothing", learner=self._me.name, seconds=round(seconds, 1), sentence=sentence)

    def _silence(self, seconds: float) -> str:
        why = f" ({self._mailbox.refusal})" if self._mailbox.refusal else ""
        silence = f"no heartbeat of run {self._me.run} has arrived from {self._config.broker} for {seconds:.0f} s{why}"
        if self._me.role != "learner":
            return f"{silence}; the observed model stays at its latest version until heartbeats resume"
        limit = self._config.orphan_timeout_seconds
        return (
            f"{silence}; {self._me.name} continues training and sends its work once heartbeats resume, or saves its "
            f"parameters and exits after {limit:g} s; before then, restore the network, the broker or the syncer, or "
            "run `diloco rescue` if the storage is lost"
        )


def other_version(rejected: Counter[str]) -> str:
    """Return a hint for an error message if messages from a different version of this package were received."""
    return (
        " (only a syncer of a different version was heard; install the same version on both sides)"
        if rejected["protocol"]
        else ""
    )
