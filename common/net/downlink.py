"""Advice about a slow downlink, shared by the learner's join error and the syncer's warning."""

from __future__ import annotations

import math

HEADROOM = 2.0
"""The suggested sync interval leaves half of the downlink for fetching the model."""


def downlink_advice(rate: float, needed: float, sync_every: int) -> str:
    """Return the cause and remedy for a link that delivers `rate` bytes per second where updates take `needed`."""
    enough = math.ceil(HEADROOM * sync_every * needed / max(1.0, rate))
    return (
        f"its downlink delivers {mbit(rate):g} Mbit/s, but the run's updates need {mbit(needed):g} Mbit/s; "
        f"use a faster link, or start the run with --sync-every {enough} (now {sync_every})"
    )


def mbit(bytes_per_second: float) -> float:
    """Convert to Mbit/s, with three significant digits."""
    return float(f"{bytes_per_second * 8 / 1e6:.3g}")
