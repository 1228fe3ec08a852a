"""Estimates of the bandwidth that a learner needs, shared by the syncer, learner, `diloco doctor` and `diloco plan`."""

from __future__ import annotations

import math

from ..config import RunSettings
from ..units import bit_rate, size

HEADROOM = 2.0
"""Desired ratio of a downlink's rate to the update traffic. The other half is for fetching the model."""
UPLINK_HEADROOM = 1.25
"""Desired ratio of an uplink's rate to the delta traffic, so that deltas take at most 80% of it."""
LOW_MERGED_SHARE = 0.5
"""A learner counts as not keeping up if less than this share of its work is merged."""
MIN_CYCLES = 10
"""A run is too short for a sync interval at which each fragment gets fewer merges than this."""
UTILIZATION = 0.95
"""The largest share of an uplink's bandwidth that deltas are planned to use. The rest lets a queue drain."""
RESPONSES_PER_CYCLE = 3
"""A learner needs a sync interval of this many times its response time. A lead time of half an interval needs two."""
MIN_CYCLE_STEPS = 2
"""Minimum steps between two merges of a fragment: a learner takes one to send a delta, and one to apply the merge."""


def merged_share(settings: RunSettings, sync_every: int, delay_steps: float, upload_steps: float) -> float:
    """Estimate the share of a learner's work that reaches the model, if its deltas arrive in time.

    That is all of it by default. With --adopt overwrite, H = 24 and a delay of 3 steps, it is 21 of 24 steps. If the
    uplink carries only half of the fragments in a cycle, the share is halved.

    Args:
        settings: The run's settings.
        sync_every: The run's current sync interval H.
        delay_steps: Global steps from computing a delta to applying the merge, including one step of the learner.
        upload_steps: Global steps that it takes to upload one delta of every fragment.
    """
    cycle_steps = max(MIN_CYCLE_STEPS, sync_every)
    keeps_steps = settings.rebases and delay_steps < cycle_steps
    kept = 1.0 if keeps_steps else max(0.0, 1 - delay_steps / cycle_steps)
    uplink_steps = UTILIZATION * sync_every
    return kept * uplink_steps / max(uplink_steps, upload_steps)


def max_transit_steps(settings: RunSettings, sync_every: int) -> float:
    """Return the longest round trip plus upload, in global steps, that requesting a delta early can make up for."""
    return settings.max_lead * sync_every + 1


def describe_traffic(hourly_bytes_up: float, hourly_bytes_down: float) -> str:
    """Describe a learner's traffic, in the same words for a plan and for a live run."""
    return f"each learner sends {size(hourly_bytes_up)} and receives {size(hourly_bytes_down)} of payload per hour"


def interval_advice(sync_every: int) -> str:
    """Suggest a longer sync interval, and the length that it needs. In a short run, it would harm the model."""
    return f"start a run of at least {MIN_CYCLES * sync_every:,} steps with --sync-every {sync_every}"


def downlink_advice(rate: float, needed: float, sync_every: int) -> str:
    """Return the cause and remedy for a link that delivers `rate` bytes per second where updates take `needed`."""
    enough = sync_every_for_downlink(rate, needed, sync_every)
    return (
        f"its downlink delivers {bit_rate(mbit(rate))}, but the run's updates need {bit_rate(mbit(needed))}; "
        f"use a faster link, or {interval_advice(enough)} (now {sync_every})"
    )


def sync_every_for_downlink(rate: float, needed: float, sync_every: int) -> int:
    """Return the sync interval at which updates that now take `needed` bytes/s fit into `rate`, with `HEADROOM`."""
    return math.ceil(HEADROOM * sync_every * needed / max(1.0, rate))


def sync_every_for_uplink(upload_steps: float, response_steps: float) -> int:
    """Return the shortest sync interval at which all deltas fit the uplink, and arrive in time.

    Args:
        upload_steps: Global steps that it takes to upload one delta of every fragment.
        response_steps: Global steps that it takes to answer one request.
    """
    return math.ceil(max(UPLINK_HEADROOM * upload_steps, RESPONSES_PER_CYCLE * response_steps))


def join_seconds(model_bytes: int, rate: float, needed: float) -> float:
    """Return the time to download the model while updates take `needed` of `rate` bytes per second."""
    return model_bytes / (rate - needed)


def mbit(bytes_per_second: float) -> float:
    """Convert to Mbit/s, with three significant digits."""
    return float(f"{bytes_per_second * 8 / 1e6:.3g}")
