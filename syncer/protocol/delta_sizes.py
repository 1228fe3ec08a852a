"""The sizes of deltas, which weighting.py compares in order to clip them. Imports no torch."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from ...common.schema import Record

MAX_STEP_RATIO = 64
"""When delta sizes are compared, the ratio of their step counts is capped at this, to limit a false count's effect."""


class Size(Record, frozen=True, kw_only=True, order=True):
    """The size of a delta: the root mean square of its elements, and the number of inner steps that it covers."""

    rms: float
    steps: int

    @property
    def speed(self) -> float:
        """The delta's RMS per inner step, assuming independent steps: rms / sqrt(steps)."""
        return self.rms / math.sqrt(self.steps)

    def range_after(self, steps: int) -> tuple[float, float]:
        """Return the least and the greatest RMS that the same learner would have after `steps` steps.

        Independent steps add up to sqrt(n) times one step, and parallel steps to n times. Training lies in between:
        with Adam's momentum, the first ten steps are nearly parallel. So a delta of 24 steps may be 3.5 to 12 times as
        long as a slow peer's delta of 2 steps.
        """
        ratio = min(max(steps / self.steps, 1 / MAX_STEP_RATIO), MAX_STEP_RATIO)
        least, greatest = sorted((ratio, math.sqrt(ratio)))
        return self.rms * least, self.rms * greatest


@dataclass(kw_only=True)
class DeltaHistory:
    """What clipping remembers of earlier rounds. The fields are stored."""

    usual_sizes: list[Size | None]
    """The usual delta size of each fragment, which follows the median of its rounds; None before the first."""
    clipped: set[str] = field(default_factory=set)
    """The learners whose latest delta was clipped."""
