"""Liveness of the syncer as a learner sees it: the age of the newest beat and of the last proof that the broker accepts
messages, what is logged about them, and when the learner is an orphan. No socket, no clock, no thread.
"""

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
"""The downlink has a backlog if beats on the bulk plane lag this far behind those on the control plane."""


class SyncerContact:
    """The newest beat and the time since. Times exclude intervals in which this process was suspended."""

    def __init__(self, config: LearnerConfig, me: Identity, mailbox: Mailbox) -> None:
        self.beat: Beat | None = None
        self.bulk_beat: Beat | None = None
        """The newest beat on the bulk plane, where it queues behind all chunks that were sent before it."""
        self.clock_offset = 0.0
        """The syncer's clock minus this process's, less the one-way delay."""
        self._config, self._me, self._mailbox = config, me, mailbox
        self._beat_at = self._ticked_at = self._proven_at = 0.0
        self._rescue_at = -math.inf
        self._no_beat, self._not_accepted = Silence(), Silence()

    def receive(self, beat: Beat, now: float) -> None:
        if self._no_beat.end():
            log.info("syncer_heard_again", learner=self._me.name, seconds=round(self.silent_seconds(now), 1))
        if self.beat is None or beat.sent_at != self.beat.sent_at:  # the broker repeats beats for new subscribers
            self.clock_offset = beat.sent_at - now
        self.beat, self._beat_at = beat, now

    @property
    def drained_at(self) -> float:
        """When the newest bulk beat would have arrived on an idle link."""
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
        """`diloco rescue` is running, which restarts the orphan timeout."""
        self._rescue_at = now

    def exclude_pause(self, now: float) -> None:
        """Call at each tick. While this process was stopped or swapped out, missing messages prove nothing."""
        if self._ticked_at and now - self._ticked_at > PAUSE_SECONDS:
            self._beat_at += now - self._ticked_at
            self._proven_at += now - self._ticked_at
        self._ticked_at = now

    def orphan_error(self, now: float) -> Orphaned | None:
        """The error to stop with, if no beat has come for the orphan timeout. If the run has probably finished
        meanwhile, it says how to get the final model.
        """
        config, beat, silent = self._config, self.beat, self.silent_seconds(now)
        if beat is None or min(silent, now - self._rescue_at) <= config.orphan_timeout_seconds:
            return None
        sentence = f"{config.name} received no beat of run {beat.run} for {config.orphan_timeout_seconds:g} s"
        if self._mailbox.refusal:
            sentence += f": {self._mailbox.refusal}"
        ahead = silent / beat.step_seconds if beat.step_seconds else 0.0
        if beat.state in ("draining", "finished") or (beat.state == "running" and beat.t + ahead >= beat.steps):
            sentence += (
                f"; the run was at step {beat.t} of {beat.steps} and has probably finished: its final model is "
                "model.safetensors in the folder of its syncer; while "
                f"`diloco syncer --broker {config.broker.split(',')[0]} --dir FOLDER` runs there, "
                "a restarted learner receives it"
            )
        return Orphaned(sentence)

    def note_proof(self, now: float) -> None:
        """The broker accepts this learner's messages, or the join is not over and nothing is reported yet."""
        if self._not_accepted.end():
            log.info("broker_accepts_again", learner=self._me.name, seconds=round(now - self._proven_at, 1))
        self._proven_at = now

    def log_silence(self, now: float) -> None:
        """Log that no beat arrives, or that the broker accepts no message: early, then at growing intervals."""
        silent = self.silent_seconds(now)
        if self._no_beat.report_due(silent):
            log.warning(
                "syncer_silent", learner=self._me.name, seconds=round(silent, 1), sentence=self._silence(silent)
            )
        elif silent < FIRST_SECONDS and self._not_accepted.report_due(now - self._proven_at):
            seconds = now - self._proven_at
            why = self._mailbox.refusal or "is one of its ports blocked?"
            sentence = (
                f"beats of run {self._me.run} arrive, but the broker at {self._config.broker} has accepted no message "
                f"of {self._me.name} for {seconds:.0f} s: {why}"
            )
            log.warning("broker_accepts_nothing", learner=self._me.name, seconds=round(seconds, 1), sentence=sentence)

    def _silence(self, seconds: float) -> str:
        why = f" ({self._mailbox.refusal})" if self._mailbox.refusal else ""
        silence = f"no beat of run {self._me.run} has arrived from {self._config.broker} for {seconds:.0f} s{why}"
        if self._me.role != "learner":
            return f"{silence}; the model shown stays at its newest version and is updated once beats arrive again"
        limit = self._config.orphan_timeout_seconds
        return (
            f"{silence}; {self._me.name} continues training, sends once beats arrive again, and saves its parameters "
            f"and ends after {limit:g} s; by then, restore the network, the broker or the syncer, or run "
            "`diloco rescue` if the storage is lost"
        )


def other_version(rejected: Counter[str]) -> str:
    """A hint for an error text, if messages of another version of this package were received."""
    return " (only one of another version arrives: install the same on both sides)" if rejected["protocol"] else ""
