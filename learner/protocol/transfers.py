"""Progress of long transfers, and whether a learner's downlink can keep up with the run. No I/O."""

from __future__ import annotations

from collections import deque

from ...common.config import RunSettings
from ...common.log import get_logger
from ...common.net.capacity import HEADROOM, downlink_advice, join_seconds, mbit
from ...common.net.messages import SyncerHeartbeat
from ...common.numerics import weighted_quantile
from .public_model import PublicModel

log = get_logger("learner")

LOG_SECONDS = 10.0
MIN_RATE_SECONDS, RATE_SECONDS = 1.0, 20.0
"""Shortest and usual period over which a learner compares its download rate with the run's updates."""
BACKLOG_HEARTBEATS = 3
"""A backlog that lasts through chunks at this many different heartbeats is due to the link, not to a pause."""
ADAPT_CYCLES = 3
"""The syncer may need one cycle to measure a new link, and another to reach the boundary at which H changes."""
TIMED_CHUNKS = 48
"""Number of chunks from which the download time is estimated."""


class TransferLog:
    """Logs the bytes, rate and remaining time of a transfer every `LOG_SECONDS`."""

    def __init__(self, event: str) -> None:
        self._event = event
        self._left = self._done = 0
        self._began = self._logged_at = 0.0

    def update(self, left_bytes: int, now: float) -> None:
        """Record how much is left. A transfer lasts until nothing is."""
        if not self._left:
            self._done, self._began, self._logged_at = 0, now, now
        self._done += max(0, self._left - left_bytes)
        self._left = left_bytes
        if left_bytes and self._done and now - self._logged_at >= LOG_SECONDS:
            self._logged_at, rate = now, self._done / (now - self._began)
            log.info(
                self._event,
                megabytes=round(self._done / 1e6, 1),
                megabytes_total=round((self._done + left_bytes) / 1e6, 1),
                mbit_per_second=mbit(rate),
                seconds_left=round(left_bytes / rate),
            )


class DownloadTimer:
    """Times broadcast updates for the adaptive interval. Unlike `DownlinkMeter`, it works on a mostly idle link."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, int]] = deque(maxlen=TIMED_CHUNKS)
        self._arrived_at = float("-inf")

    @property
    def seconds_per_byte(self) -> float:
        """The median of the recent chunks, which ignores a stall; 0 before the first one."""
        return weighted_quantile(self._samples, 0.5)

    def record(self, size: int, due_at: float | None, now: float) -> None:
        """Record a chunk that an unlimited link would have delivered at `due_at`, or None if that is unknown."""
        if due_at is not None and size:
            self._samples.append((max(0.0, now - max(due_at, self._arrived_at)) / size, size))
        self._arrived_at = now


class DownlinkMeter:
    """Compares the download rate with the rate of the run's updates, while the link is busy.

    Args:
        model: The public model, before any of it is fetched.
        settings: The run's settings.
        heartbeat: The newest SyncerHeartbeat when the download begins.
        now: The time at which it begins.
    """

    def __init__(self, model: PublicModel, settings: RunSettings, heartbeat: SyncerHeartbeat, now: float) -> None:
        self.rate = self.needed = 0.0
        """Bytes per second that arrive (0 if unknown), and that the updates take."""
        self.is_slow = False
        self.is_bottleneck = False
        """Whether the link has been seen to limit the rate. Otherwise a busy machine may be the cause."""
        self._backlog_heartbeats: set[float] = set()
        self._update_bytes, self._model_bytes = model.update_bytes, model.missing_bytes
        self._sync_every = heartbeat.chosen_sync_every or settings.initial_sync_every
        self.may_adapt_until = heartbeat.t + ADAPT_CYCLES * self._sync_every if settings.adapts else 0
        """Before this global step, a slow link is no reason to give up: the syncer may yet raise H for it."""
        self._samples = deque([(now, 0, self._published(heartbeat))])
        """(time, bytes received, bytes of updates published), all cumulative."""

    @property
    def problem(self) -> str:
        """Why a join cannot keep up and what to change; empty if it can."""
        if not self.is_slow:
            return ""
        seconds = join_seconds(self._model_bytes, self.rate, self.rate / HEADROOM)
        advice = downlink_advice(self.rate, self.needed, self._sync_every)
        return f"{advice}, with which joining takes about {seconds:.0f} s"

    def note_idle(self) -> None:
        """Discard the measurement: the traffic of an idle link says nothing about its capacity."""
        self._samples.clear()
        self.rate, self.is_slow = 0.0, False

    def note_caught_up(self) -> None:
        self._backlog_heartbeats.clear()

    def record(self, size: int, heartbeat: SyncerHeartbeat, now: float, *, has_backlog: bool) -> None:
        """Record a chunk of `size` bytes."""
        if has_backlog and not self.is_bottleneck:
            self._backlog_heartbeats.add(heartbeat.sent_at)
            self.is_bottleneck = len(self._backlog_heartbeats) >= BACKLOG_HEARTBEATS
        samples = self._samples
        samples.append((now, samples[-1][1] + size if samples else 0, self._published(heartbeat)))
        while len(samples) > 1 and now - samples[1][0] >= RATE_SECONDS:
            samples.popleft()
        seconds, received, published = (new - old for new, old in zip(samples[-1], samples[0], strict=True))
        self._sync_every = heartbeat.chosen_sync_every or self._sync_every
        cycle_seconds = self._sync_every * heartbeat.step_seconds
        self.needed = sum(self._update_bytes) / cycle_seconds if cycle_seconds > 1e-9 else 0.0
        self.rate = received / seconds if seconds >= MIN_RATE_SECONDS else 0.0
        demand = self.needed * seconds
        # Once rounds have begun, they may be slower than scheduled. The next update may be about to appear.
        if published and samples[0][2]:
            demand = min(demand, published + max(self._update_bytes))
        self.is_slow = heartbeat.state == "running" and self.rate > 0 and received < demand

    def _published(self, heartbeat: SyncerHeartbeat) -> int:
        return sum(version * size for version, size in zip(heartbeat.versions, self._update_bytes, strict=False))
