"""Adapts a script's learning-rate schedule to learners that share its job (docs/train/run-length.md).

The rate stays at its peak for longer. `decay_delay` in common/data/plan.py decides by how much.
"""

from __future__ import annotations

from collections.abc import Callable

from .state.timing import Progress

PEAK_SAMPLES = 100


def schedule_fraction(progress: Progress, peak: float) -> float:
    """Return the point of the script's schedule that applies now, given the fraction at which its warm-up ends.

    Example: with half of the steps and a peak at 0.1, the result is 0.1 until 0.55 of the run, and 0.5 at 0.75.
    """
    return min(progress.fraction, max(peak, progress.fraction - progress.delay))


def find_peak(schedule: Callable[[float], float]) -> float:
    """Return the first fraction at which `schedule` is highest. It is called with increasing fractions."""
    return max((sample / PEAK_SAMPLES for sample in range(PEAK_SAMPLES)), key=schedule)
