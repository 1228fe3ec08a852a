"""Estimates of each learner's link speed and step rate. Times are on the syncer's clock."""

from __future__ import annotations

from collections import deque
from statistics import median_low
from typing import NamedTuple

import msgspec

from ...common.config import HEARTBEAT_SECONDS
from ...common.net.link_estimate import LinkEstimate
from ...common.schema import Record

SAMPLES = 7
"""Estimates are medians of this many samples: they ignore a stall, and follow a lasting change after four."""
RTT_SPACING_SECONDS = 0.9 * HEARTBEAT_SECONDS
"""The least time between two round-trip samples. It admits a regular heartbeat that arrives slightly early."""
PENDING_REQUESTS = 256
"""How many unanswered delta requests are remembered per learner, so that late deltas can still be timed."""
STEP_TIME_TOLERANCE = 2.0
"""A learner's reported step time is overridden if its step counts contradict it by more than this factor."""


class _Upload(NamedTuple):
    round_id: int
    began_at: float
    ended_at: float
    parameters: float
    bytes: int


class SavedUplink(Record, frozen=True, kw_only=True):
    rtt_seconds: float = 0.0
    seconds_per_parameter: float = 0.0
    jitter_seconds: float = 0.0
    bytes_per_second: float = 0.0


class Uplink:
    """Predicts when one learner's deltas arrive, from its pending requests and an estimate of its link.

    The upload cost includes encoding, but not the time that a delta spends queued behind earlier ones.
    """

    def __init__(self) -> None:
        self._link = LinkEstimate(SAMPLES)
        """The estimated round trip and upload speed. Sizes are in parameters, since a request has no size in bytes."""
        self.jitter_seconds = 0.0
        """How much longer than predicted the second-slowest recent upload took."""
        self.bytes_per_second = 0.0
        """The estimated upload rate, for display only. It keeps its value while uploads are too short to time."""
        self.last_request_at = float("-inf")
        self._round_trips = 0
        self._round_trip_at = float("-inf")
        self._uploads: deque[_Upload] = deque(maxlen=SAMPLES)
        self._pending: dict[int, tuple[float, int]] = {}
        """For each unanswered delta request, by ascending round number: (time, parameters in the fragment)."""

    @property
    def rtt_seconds(self) -> float:
        return self._link.round_trip_seconds

    @property
    def seconds_per_parameter(self) -> float:
        return self._link.seconds_per_byte

    def to_record(self) -> SavedUplink:
        return msgspec.convert(self, SavedUplink, from_attributes=True)

    def restore(self, saved: SavedUplink) -> None:
        """Use the previous syncer's estimates until the first new samples replace them."""
        self._link.round_trip_seconds = saved.rtt_seconds
        self._link.seconds_per_byte = saved.seconds_per_parameter
        self.jitter_seconds = saved.jitter_seconds
        self.bytes_per_second = saved.bytes_per_second

    @property
    def has_uploads(self) -> bool:
        return bool(self._uploads)

    def upload_seconds(self, parameters: float) -> float:
        return parameters * self.seconds_per_parameter

    def transit_seconds(self, parameters: float) -> float:
        """Predict the time from requesting a delta to receiving it, without queuing or waiting for a step to end."""
        return self.rtt_seconds + self.upload_seconds(parameters) + self.jitter_seconds

    def busy_until(self) -> float:
        """Return the earliest time by which all deltas requested from this learner can have arrived."""
        until = self._uploads[-1].ended_at if self._uploads else float("-inf")
        for requested_at, parameters in self._pending.values():
            until = max(until, requested_at + self.rtt_seconds) + self.upload_seconds(parameters)
        return until

    def unanswered_requests(self, before: float) -> int:
        """Count the delta requests that were made after the last answered one, and before the time `before`."""
        return sum(requested_at < before for requested_at, _ in self._pending.values())

    def record_rtt(self, seconds: float, now: float) -> None:
        """Record a round trip. The samples span several seconds even with frequent heartbeats, to ignore a spike."""
        is_too_soon = self._round_trips >= SAMPLES and now - self._round_trip_at < RTT_SPACING_SECONDS
        if is_too_soon:
            return
        self._round_trips += 1
        self._round_trip_at = now
        self._link.record_round_trip(seconds)

    def record_request(self, round_id: int, at: float, parameters: int) -> None:
        self._pending[round_id] = (at, parameters)
        self.last_request_at = at
        if len(self._pending) > PENDING_REQUESTS:
            del self._pending[next(iter(self._pending))]

    def record_upload(self, round_id: int, share: float, size: int, waited_seconds: float, now: float) -> None:
        """Update the link estimate, now that the first `share` (`size` bytes) of the delta for `round_id` has arrived.

        Example: a learner with a round trip of 0.2 s is asked at 10 s, and captures `waited_seconds` = 0.3 s after the
        request reaches it. Its first byte can arrive at 10.5 s. If the last arrives at 11.5 s, the upload took 1 s.
        """
        if round_id not in self._pending:
            return
        requested_at, parameters = self._pending[round_id]
        # A larger share of the same delta replaces the earlier sample.
        is_continued = bool(self._uploads) and self._uploads[-1].round_id == round_id
        if is_continued:
            self._uploads.pop()
        began_at = requested_at + self.rtt_seconds + waited_seconds
        if self._uploads:  # it may have been queued behind the previous delta
            began_at = max(began_at, self._uploads[-1].ended_at)
        # No codec needs 8 bytes per parameter, so a forged total size cannot make the share arbitrarily small.
        arrived = max(1.0, share * parameters, min(parameters, size / 8))
        self._uploads.append(_Upload(round_id, min(began_at, now), now, arrived, size))
        self._link.record_transfer(arrived, max(0.0, now - began_at), replaces_last=is_continued)

        # Learners answer in order, so earlier requests will not be answered anymore.
        first_pending = round_id if share < 1 else round_id + 1
        self._pending = {each: request for each, request in self._pending.items() if each >= first_pending}
        self._update_statistics()

    def _update_statistics(self) -> None:
        excess = [each.ended_at - each.began_at - self.upload_seconds(each.parameters) for each in self._uploads]
        # The slowest upload may be a single stall. The two zeros keep the result from being negative or undefined.
        self.jitter_seconds = sorted([0.0, 0.0, *excess])[-2]
        if total_seconds := self.upload_seconds(sum(upload.parameters for upload in self._uploads)):
            self.bytes_per_second = sum(upload.bytes for upload in self._uploads) / total_seconds


class StepRate:
    """Checks a learner's reported step time against the step counters in its heartbeats."""

    def __init__(self) -> None:
        self.sustained_seconds = 0.0
        """Lower bound of the step time according to the step counters. The two slowest intervals count as pauses."""
        self._last: tuple[float, int] | None = None
        self._intervals: deque[tuple[float, int]] = deque(maxlen=SAMPLES)

    def record(self, steps: int, now: float) -> None:
        """Record a heartbeat's step counter. An interval that is too short or has no step is joined to the next."""
        if self._last is not None:
            seconds = now - self._last[0]
            done = steps - self._last[1]
            if done <= 0:
                return  # a step may take longer than a heartbeat interval
            if seconds < HEARTBEAT_SECONDS / 2:
                return  # delayed heartbeats arrive in a burst, which would look like a very fast learner
            self._intervals.append((seconds, done))
            steady = sorted(self._intervals, key=lambda interval: interval[0] / interval[1])[:-2]
            self.sustained_seconds = sum(span for span, _ in steady) / (1 + sum(count for _, count in steady))
        self._last = now, steps

    @property
    def is_measured(self) -> bool:
        return bool(self._intervals)

    def credible(self, reported_seconds: float, now: float) -> float:
        """Return the reported step time, or the one measured from the step counters if they contradict the report.

        The check uses the widest recent bounds, because a pause or a delayed heartbeat distorts a single interval.
        """
        if not self.is_measured:  # a counter that does not advance is evidence, too
            idle = now - self._last[0] - HEARTBEAT_SECONDS if self._last else 0.0
            return max(reported_seconds, idle / STEP_TIME_TOLERANCE)
        # An interval may have missed almost a whole step, or have been shortened by a delayed heartbeat.
        low = min(seconds / (steps + 1) for seconds, steps in self._intervals)
        high = max((seconds + HEARTBEAT_SECONDS) / steps for seconds, steps in self._intervals)
        if low / STEP_TIME_TOLERANCE <= reported_seconds <= high * STEP_TIME_TOLERANCE:
            return reported_seconds
        return median_low(seconds / steps for seconds, steps in self._intervals)
