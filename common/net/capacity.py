"""What a run needs from a learner's link. Shared by the join error, the syncer's warnings and `diloco doctor`."""

from __future__ import annotations

import math

HEADROOM = 2.0
"""The suggested sync interval leaves half of the downlink for fetching the model."""
UPLINK_HEADROOM = 1.25
"""Deltas take at most 80% of the uplink."""
LOW_MERGED_SHARE = 0.5
"""A learner with a lower merged share does not keep up with its run."""
MIN_CYCLES = 10
"""A minority of the learners may not lengthen the interval so much that the run has fewer cycles than this."""
UTILIZATION = 0.95
"""Highest planned load of an uplink. The rest lets a queue drain."""


def downlink_advice(rate: float, needed: float, sync_every: int) -> str:
    """Return the cause and remedy for a link that delivers `rate` bytes per second where updates take `needed`."""
    enough = sync_every_for_downlink(rate, needed, sync_every)
    return (
        f"its downlink delivers {mbit(rate):g} Mbit/s, but the run's updates need {mbit(needed):g} Mbit/s; "
        f"use a faster link, or start the run with --sync-every {enough} (now {sync_every})"
    )


def sync_every_for_downlink(rate: float, needed: float, sync_every: int) -> int:
    """Return the H with which updates that now take `needed` bytes per second leave `HEADROOM` on a downlink."""
    return math.ceil(HEADROOM * sync_every * needed / max(1.0, rate))


def sync_every_for_uplink(upload_steps: float, response_steps: float) -> int:
    """Return the H with which the model fits through an uplink, and a quarter of the work is overwritten.

    Args:
        upload_steps: Global steps that it takes to upload one delta of every fragment.
        response_steps: Global steps that it takes to answer one call.
    """
    return math.ceil(max(UPLINK_HEADROOM * upload_steps, 4 * response_steps))


def join_seconds(model_bytes: int, rate: float, needed: float) -> float:
    """Return the time to download the model while updates take `needed` of `rate` bytes per second."""
    return model_bytes / (rate - needed)


def mbit(bytes_per_second: float) -> float:
    """Convert to Mbit/s, with three significant digits."""
    return float(f"{bytes_per_second * 8 / 1e6:.3g}")
