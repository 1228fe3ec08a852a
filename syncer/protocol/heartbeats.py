"""The timing of the syncer's heartbeats, and their fields that do not depend on the model."""

from __future__ import annotations

from typing import Any, NamedTuple

from ...common.config import RunSettings, SyncerConfig, heartbeat_interval
from ...common.net.messages import SyncerHeartbeat, Who
from ...common.version import __version__


class UrgentState(NamedTuple):
    """The state that learners need at once. A change to it does not wait for the next regular heartbeat."""

    steps: int
    has_started: bool = False
    """Whether the first round has opened, so that learners can be given the duration of a global step."""
    sync_choice: str = ""
    pacer: Who | None = None
    state: str = ""
    """The state of the rounds. Learners stop training when the last rounds begin."""
    refills: int = 0
    """How often learners have been assigned more rows or shards. A learner may be waiting for them."""


class HeartbeatSchedule:
    """Builds the syncer's heartbeats, and decides when the next one is due.

    Args:
        config: The syncer's configuration.
        term: The syncer's term.
        number: A random identifier of this syncer process.
        interval_seconds: Time between two regular heartbeats.
        real: When the first one is due.
    """

    def __init__(self, config: SyncerConfig, term: int, number: int, interval_seconds: float, real: float) -> None:
        self.number = number
        self._fields: dict[str, Any] = {
            "run": config.settings.run,
            "term": term,
            "settings": config.settings.to_map(),
            "task": config.task.to_map() if config.task else {},
            "data_hash": config.data_hash,
            "needs_data": config.needs_data,
            "syncer": number,
            "package": __version__,
        }
        self._interval_seconds = interval_seconds
        self._due_at = real
        self._published = UrgentState(steps=0 if config.open_length else config.settings.steps)

    def set_settings(self, settings: RunSettings) -> None:
        """Include these run settings in all further heartbeats."""
        self._fields["settings"] = settings.to_map()

    def build(self, **state: Any) -> SyncerHeartbeat:
        """Return a heartbeat with the run's constant fields and those in `state`."""
        return SyncerHeartbeat(**self._fields, **state)

    def has_changed(self, state: UrgentState) -> bool:
        """Whether `state` has changed since the last heartbeat, so that the next one should be sent early."""
        return state != self._published

    def due_in(self, state: UrgentState, real: float) -> float:
        """Return the seconds until the next heartbeat; 0 or less if one is due."""
        return 0.0 if self.has_changed(state) else self._due_at - real

    def make_due(self, real: float) -> None:
        self._due_at = real

    def sent(self, state: UrgentState, real: float, step_seconds: float = 0.0) -> None:
        self._published = state
        self._due_at = real + heartbeat_interval(step_seconds, self._interval_seconds)
