"""The adaptive grace window (arXiv 2604.21428, equation 3), and the measurements behind it.

Example: with an overlap of tau = 2 steps of 0.5 s, a round may take 1 s without delaying anyone. If the quorum takes
0.3 s and the merge 0.1 s, the slack is 0.6 s. With gamma = 0.5, the round waits another 0.3 s for more deltas.
"""

from __future__ import annotations

from collections import deque
from statistics import median_low

from ...common.numerics import Ema

OUTAGE_SECONDS = 3.0
OUTAGE_LATENCIES = 3
"""A log write counts as a storage outage once it takes OUTAGE_SECONDS, and OUTAGE_LATENCIES times as long as usual."""
JITTER_STEPS = 0.25
JITTER_SECONDS = 0.25
"""A round accepts a delta for JITTER_STEPS global steps past its predicted arrival, but at least for JITTER_SECONDS.
Thread switches, garbage collection and lost packets take the same time however short the steps are.
"""


class Latencies:
    """How long the stages of a round take, in seconds."""

    def __init__(self) -> None:
        # The paper does not state the factor of its moving averages.
        self.quorum = Ema(share=0.25)
        """Average time from when a round's first delta can arrive until it has a quorum (the paper's xi_quorum)."""
        self.sync = Ema(share=0.25)
        """Average time to compute a merge (the paper's xi_sync)."""
        self.answer = Ema(share=0.25)
        """Average time from a round's latest delta request until a quorum of deltas has arrived."""
        self.hidden_log = Ema(share=0.25)
        """The part of a log write's latency that is hidden by keeping more rounds open."""
        self.log_writes: deque[float] = deque(maxlen=32)
        """For each recent merge, the time from the end of its computation until it was durable in the log."""

    @property
    def log_seconds(self) -> float:
        """The usual latency of a log write."""
        return median_low(self.log_writes or [0.0])

    @property
    def outage_seconds(self) -> float:
        """The duration from which a log write counts as a storage outage."""
        return max(OUTAGE_SECONDS, OUTAGE_LATENCIES * self.log_seconds)


def jitter_allowance(step_seconds: float) -> float:
    """Return how many seconds a delta may be later than predicted without missing its round."""
    return max(JITTER_STEPS * step_seconds, JITTER_SECONDS)


def grace_seconds(
    *, tau: int, step: float, quorum: float | None, sync: float | None, gamma: float, limit: float
) -> float:
    """Return how many seconds a round waits for more answers after its quorum (arXiv 2604.21428, equation 3).

    Args:
        tau: Overlap, in steps.
        step: xi_step, the step time in seconds; 0 if unknown.
        quorum: xi_quorum, the seconds needed to reach the quorum; None if unknown.
        sync: xi_sync, the seconds needed to synchronize a fragment; None if unknown.
        gamma: Fraction of the slack to use.
        limit: Maximum result, in seconds.

    Returns:
        gamma * (tau * xi_step - xi_quorum - xi_sync), clamped to [0, limit]; `limit` while any term is unknown.
    """
    if step <= 0:
        return limit  # no learner has timed a step yet
    if quorum is None or sync is None:
        return limit  # no round has been timed yet
    slack = tau * step - quorum - sync
    return min(max(gamma * slack, 0.0), limit)
