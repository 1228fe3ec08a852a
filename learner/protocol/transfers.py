"""Progress of long transfers, and whether a joining learner's downlink can keep up with the run. No I/O."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence

from ...common.log import get_logger
from ...common.net.messages import Beat, Keyframe, Repair, Update

log = get_logger("learner")

LOG_SECONDS = 10.0
MIN_RATE_SECONDS, RATE_SECONDS = 1.0, 20.0
"""Shortest and usual period over which a joining learner compares its download rate with the run's updates."""
HEADROOM = 2.0
"""The suggested sync interval leaves half of the downlink for fetching the model."""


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
                mbit_per_second=_mbit(rate),
                seconds_left=round(left_bytes / rate),
            )


class JoinProgress:
    """Decides which received chunks restart the join timeout.

    Args:
        update_bytes: Size of an update of each fragment.
        sync_every: The run's H.
        beat: The newest Beat when the download begins.
        now: The time at which it begins.
    """

    def __init__(self, update_bytes: Sequence[int], sync_every: int, beat: Beat, now: float) -> None:
        self.problem = ""
        """Why the downlink cannot keep up and what to change; empty if it can."""
        self._update_bytes, self._sync_every = update_bytes, sync_every
        self._samples = deque([(now, 0, self._published(beat))])
        """(time, bytes received, bytes of updates published), all cumulative."""

    def advances(self, chunk: Update | Keyframe, beat: Beat, now: float) -> bool:
        """Record a chunk. It is progress if it was fetched, and the link is faster than the run's updates."""
        samples = self._samples
        samples.append((now, samples[-1][1] + len(chunk.payload), self._published(beat)))
        while now - samples[1][0] >= RATE_SECONDS:
            samples.popleft()
        seconds, received, published = (new - old for new, old in zip(samples[-1], samples[0], strict=True))
        cycle_seconds = self._sync_every * beat.step_seconds
        needed = sum(self._update_bytes) / cycle_seconds if cycle_seconds > 1e-9 else 0.0
        self.problem = ""
        demand = needed * seconds
        if published:  # rounds may be slower than scheduled, and the next update may be about to appear
            demand = min(demand, published + max(self._update_bytes))
        if beat.state == "running" and seconds >= MIN_RATE_SECONDS and 0 < received < demand:
            rate = received / seconds
            self.problem = (
                f"its downlink delivers {_mbit(rate):g} Mbit/s, but the run's updates need {_mbit(needed):g} Mbit/s; "
                "use a faster link, or start the run with "
                f"--sync-every {math.ceil(HEADROOM * self._sync_every * needed / rate)} (now {self._sync_every})"
            )
        return isinstance(chunk, Keyframe | Repair) and not self.problem

    def _published(self, beat: Beat) -> int:
        return sum(version * size for version, size in zip(beat.versions, self._update_bytes, strict=False))


def _mbit(bytes_per_second: float) -> float:
    return float(f"{bytes_per_second * 8 / 1e6:.3g}")
