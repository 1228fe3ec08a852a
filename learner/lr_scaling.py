"""Adapts a script's learning-rate schedule to learners that share its epochs (docs/train/run-length.md).

A learner that takes half of the script's steps would get only part of the way on its schedule. The rate therefore stays
at its peak for longer, and then decays twice as fast. It never decays faster than that, because a short decay leaves
the model noisy: with more learners, extra passes (common/epochs.py) make up for the rest. Raising the rate instead can
make a pretrained model collapse. These rules are not part of arXiv 2604.21428.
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
