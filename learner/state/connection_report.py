"""The state of a pending join or a failing connection, for log lines and error messages."""

from __future__ import annotations

from ...common.config import SLOWEST_LOCAL_BYTES_PER_SECOND, LearnerConfig
from ...common.errors import PeerLost, Refused

BUSY_SYNCER = "the syncer to finish reading or writing the model"


class ConnectionReport:
    """Explains why a learner is waiting. The network thread writes it, and both threads read it.

    Attributes:
        waits_for: What a join is waiting for, for log lines and errors.
        refusal: Why the connection is rejected, or which peer is not responding; "" if neither is known.
        slow_downlink: Why the join cannot keep up with the run's updates; "" if it can.
        progress_at: When the join last made progress. Its timeout is measured from then.
    """

    def __init__(self) -> None:
        self.waits_for = "a connection to the broker"
        self.refusal = self.slow_downlink = ""
        self.progress_at = 0.0
        self._is_permanent = False
        """Whether a restart would not help: the broker rejects the connection, or the syncer is incompatible."""

    def note_wait(self, what: str) -> None:
        self.waits_for = what

    def note_progress(self, now: float) -> None:
        self.progress_at = now

    def allow_time_for(self, size: int) -> None:
        """Extend the join timeout, because the network thread is about to hash `size` bytes."""
        self.progress_at += size / SLOWEST_LOCAL_BYTES_PER_SECOND

    def note_slow_downlink(self, problem: str) -> None:
        self.slow_downlink = problem

    def note_refusal(self, message: str, *, is_permanent: bool = False) -> None:
        self._is_permanent = is_permanent
        self.refusal = message

    def join_error(self, config: LearnerConfig) -> PeerLost | Refused:
        """Return the error for a join that gives up, with the most specific cause that is known."""
        if self.refusal:
            error = Refused if self._is_permanent else PeerLost
            return error(f"{self.refusal}; {config.name} waited {config.join_timeout_seconds:g} s")
        if self.slow_downlink:
            return PeerLost(f"{config.name} cannot join run {config.run}: {self.slow_downlink}")
        return PeerLost(
            f"{config.name} waited {config.join_timeout_seconds:g} s for {self.waits_for} at {config.broker} "
            f"(run {config.run}); are the broker and the syncer running? They exit when the run has finished"
        )
