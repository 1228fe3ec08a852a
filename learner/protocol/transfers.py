"""Progress of long transfers, and whether a learner's downlink can keep up with the run. No I/O."""

from __future__ import annotations

from collections import deque

from ...common.config import RunSettings
from ...common.log import get_logger
from ...common.net.capacity import HEADROOM, downlink_advice, join_seconds, mbit
from ...common.net.messages import SyncerHeartbeat
from ...common.units import rounded_time
from .public_model import PublicModel

log = get_logger("learner")

LOG_SECONDS = 10.0
MIN_BUSY_SECONDS = 1.0
BUSY_SECONDS = 20.0
"""A downlink is judged too slow only after MIN_BUSY_SECONDS of continuous downloading.

Its rate is compared with the updates that the run has published in the last BUSY_SECONDS.
"""
BACKLOG_HEARTBEATS = 3
"""Number of heartbeats for which a download backlog must last before it is blamed on the link, and not on a pause."""
ADAPT_CYCLES = 3
"""Number of sync intervals for which a join on a slow link keeps trying, so the syncer can lengthen the interval."""


class TransferLog:
    """Logs the bytes, rate and remaining time of a transfer every `LOG_SECONDS`."""

    def __init__(self, event: str) -> None:
        self._event = event
        self._left = self._done = 0
        self._began = self._logged_at = 0.0

    def update(self, left_bytes: int, now: float) -> None:
        """Record the remaining bytes, and log the progress if that is due. Zero ends the current transfer."""
        if not self._left:
            self._done = 0
            self._began = now
            self._logged_at = now
        self._done += max(0, self._left - left_bytes)
        self._left = left_bytes
        if left_bytes and self._done and now - self._logged_at >= LOG_SECONDS:
            self._logged_at = now
            rate = self._done / (now - self._began)
            log.info(
                self._event,
                megabytes=round(self._done / 1e6, 1),
                megabytes_total=round((self._done + left_bytes) / 1e6, 1),
                mbit_per_second=mbit(rate),
                seconds_left=round(left_bytes / rate),
            )


class Downlink:
    """Compares the estimated rate of the downlink with the rate that the run's updates need.

    Args:
        model: The public model, before any of it is fetched.
        settings: The run's settings.
        heartbeat: The newest SyncerHeartbeat when the download begins.
        now: The time at which it begins.
    """

    def __init__(self, model: PublicModel, settings: RunSettings, heartbeat: SyncerHeartbeat, now: float) -> None:
        self.needed = 0.0
        """The download rate, in bytes per second, that is needed to keep up with the run's updates."""
        self.is_slow = False
        """Whether the link is busy, and delivers less than the run publishes."""
        self.is_bottleneck = False
        """Whether the link has been seen to limit the rate. Otherwise a busy machine may be the cause."""
        self.log = TransferLog("downloading")
        self._link = model.fetcher.link
        self._backlog_heartbeats: set[float] = set()
        self._update_bytes = model.update_bytes
        self._model_bytes = model.missing_bytes
        self._sync_every = heartbeat.chosen_sync_every or settings.initial_sync_every
        self.may_adapt_until = heartbeat.t + ADAPT_CYCLES * self._sync_every if settings.adapts else 0
        """The global step until which a slow join keeps trying, because the syncer may raise the sync interval."""
        self._busy = deque([(now, self._published(heartbeat))])
        """(time, bytes of updates published so far) at each recent chunk since the link was last idle."""

    @property
    def rate(self) -> float:
        """The estimated download rate in bytes per second; 0 if it is not known yet, or too high to measure."""
        is_known = self._link.is_reliable and self._link.seconds_per_byte > 0
        return self._link.bytes_per_second if is_known else 0.0

    @property
    def cycle_seconds(self) -> float | None:
        """The time that the link takes for one update of every fragment; None if that is not known yet."""
        return self._link.seconds_per_byte * sum(self._update_bytes) if self._link.is_reliable else None

    @property
    def problem(self) -> str:
        """Why a join cannot keep up and what to change; empty if it can."""
        if not self.is_slow:
            return ""
        seconds = join_seconds(self._model_bytes, self.rate, self.rate / HEADROOM)
        advice = downlink_advice(self.rate, self.needed, self._sync_every)
        return f"{advice}, with which joining takes about {rounded_time(seconds)}"

    def note_idle(self) -> None:
        """Record that a chunk arrived with nothing queued behind it, which shows that the link keeps up."""
        self._busy.clear()
        self.is_slow = False

    def note_caught_up(self) -> None:
        self._backlog_heartbeats.clear()

    def note_busy(self, heartbeat: SyncerHeartbeat, now: float, *, has_backlog: bool) -> None:
        """Record that a chunk arrived with more data outstanding, and update `is_slow` and `is_bottleneck`."""
        if has_backlog and not self.is_bottleneck:
            self._backlog_heartbeats.add(heartbeat.sent_at)
            self.is_bottleneck = len(self._backlog_heartbeats) >= BACKLOG_HEARTBEATS
        self._sync_every = heartbeat.chosen_sync_every or self._sync_every
        cycle_seconds = self._sync_every * heartbeat.step_seconds
        self.needed = sum(self._update_bytes) / cycle_seconds if cycle_seconds > 1e-9 else 0.0

        self._busy.append((now, self._published(heartbeat)))
        while len(self._busy) > 1 and now - self._busy[1][0] >= BUSY_SECONDS:
            self._busy.popleft()
        began_at, published_before = self._busy[0]
        seconds = now - began_at
        published = self._published(heartbeat) - published_before
        demand = self.needed * seconds
        # Once rounds have begun, they may be slower than scheduled. The next update may be about to appear.
        if published_before and published:
            demand = min(demand, published + max(self._update_bytes))
        is_measured = seconds >= MIN_BUSY_SECONDS and self.rate > 0
        self.is_slow = heartbeat.state == "running" and is_measured and self.rate * seconds < demand

    def _published(self, heartbeat: SyncerHeartbeat) -> int:
        return sum(version * size for version, size in zip(heartbeat.versions, self._update_bytes, strict=False))
