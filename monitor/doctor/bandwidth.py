"""Paces the probes of a bandwidth measurement. No I/O."""

from __future__ import annotations

from bisect import bisect_right
from itertools import pairwise
from operator import itemgetter
from typing import NamedTuple

from ...common.net.link_estimate import LinkEstimate
from ...common.net.messages import PROBE_BYTES

MIN_SECONDS = 2.0
MAX_SECONDS = 8.0
ROUND_TRIPS = 20
"""A measurement lasts this many round trips, so that TCP's slow start ends in its first half."""
MAX_BYTES = 64 * 2**20
MIN_WINDOW_BYTES = 32 * 2**10
MIN_PROBE_BYTES = 8 * 2**10
PROBES_PER_WINDOW = 16
PERIODS = 8
"""Number of equal periods of a measurement, each giving one rate sample. Replies are too bursty to time each probe."""
JITTER_SECONDS = 0.05
"""Margin added to the round-trip time when limiting the bytes in flight, so that CPU delays do not idle the link."""


class Rate(NamedTuple):
    """The measured rate of one direction of a link."""

    bytes_per_second: float
    is_lower_bound: bool = False
    """Whether the link may be faster than measured, because `MAX_BYTES` was sent before TCP reached full speed."""


class BandwidthTest:
    """Measures one direction of a link from the times at which probes are answered.

    The bytes in flight are limited to twice what was delivered in the last round trip. That fills the link, but adds
    only about one round trip and 0.1 s of queueing delay to any other traffic on it.
    """

    def __init__(self, rtt_seconds: float, now: float) -> None:
        self._rtt_seconds = rtt_seconds
        self._began = now
        self._ends = now + min(MAX_SECONDS, max(MIN_SECONDS, ROUND_TRIPS * rtt_seconds))
        self._sent = 0
        self._delivered = [(now, 0)]
        """The time of each probe's reply, with the total bytes delivered by then."""

    @property
    def progress_at(self) -> float:
        return self._delivered[-1][0]

    def next_size(self, now: float) -> int:
        """Return the size in bytes of the probe to send now, or 0 to wait."""
        delivered = self._delivered[-1][1]
        recent = delivered - self._last_before(now - self._rtt_seconds - JITTER_SECONDS)[1]
        window = max(MIN_WINDOW_BYTES, 2 * recent)
        if now >= self._ends or self._sent - delivered >= window:
            return 0
        return min(max(MIN_PROBE_BYTES, window // PROBES_PER_WINDOW), PROBE_BYTES, MAX_BYTES - self._sent)

    def record_sent(self, size: int) -> None:
        self._sent += size

    def record_delivered(self, size: int, now: float) -> None:
        self._delivered.append((now, self._delivered[-1][1] + size))

    def is_done(self, now: float) -> bool:
        """Whether the measurement is complete: its time or byte budget is used up, and all probes are answered."""
        return (now >= self._ends or self._sent >= MAX_BYTES) and 0 < self._sent == self._delivered[-1][1]

    def rate(self) -> Rate:
        """Return the rate of a completed measurement. TCP's slow start carries too few bytes to lower it."""
        end, total = self._delivered[-1]
        period = (end - self._began) / PERIODS
        marks = [self._last_before(self._began + number * period) for number in range(PERIODS)]
        link = LinkEstimate()
        for (began, before), (ended, after) in pairwise([*marks, (end, total)]):
            link.record_transfer(after - before, ended - began)
        is_cut_short = total >= MAX_BYTES and end - self._began < ROUND_TRIPS * self._rtt_seconds
        return Rate(link.bytes_per_second, is_cut_short)

    def _last_before(self, at: float) -> tuple[float, int]:
        return self._delivered[max(0, bisect_right(self._delivered, at, key=itemgetter(0)) - 1)]
