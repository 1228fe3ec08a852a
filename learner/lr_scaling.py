"""Adapts a script's learning-rate schedule to learners that share its epochs (docs/run-length.md).

Each of M learners takes 1 / M of the script's steps, so at the script's rate the model would get only part of the way.
Two changes make up for that. The rate stays at its peak until the last 1 / M of the run, which then holds the whole
decay. It is also raised by a factor that is phased in slowly, because a pretrained model can collapse if its first
steps are too long. This rule is not part of arXiv 2604.21428.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from .state.timing import Progress

EXPONENT, MAX_LEARNERS = 0.3, 8
"""The rate is multiplied by M to this power. More learners have not been tried, so they do not raise it further."""
PHASE_IN = 0.25
"""The fraction of the run over which that factor rises from 1."""
PEAK_SAMPLES = 100


def lr_scale(progress: Progress) -> float:
    """Return the factor for the script's learning rate. It is exactly 1 for a lone learner."""
    full = math.pow(min(progress.learners, MAX_LEARNERS), EXPONENT)
    return 1 + (full - 1) * min(1.0, progress.fraction / PHASE_IN)


def schedule_fraction(progress: Progress, peak: float) -> float:
    """Return the point of the script's schedule that applies now, given the fraction at which its warm-up ends.

    Example: with four learners and a peak at 0.1, the result is 0.1 until 0.775 of the run, and 0.5 at 0.875.
    """
    delay = (min(progress.learners, MAX_LEARNERS) - 1) * (1 - progress.fraction)
    return min(progress.fraction, max(peak, progress.fraction - delay))


def find_peak(schedule: Callable[[float], float]) -> float:
    """Return the first fraction at which `schedule` is highest. It is called with increasing fractions."""
    return max((sample / PEAK_SAMPLES for sample in range(PEAK_SAMPLES)), key=schedule)
