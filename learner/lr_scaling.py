"""Adapts a script's learning-rate schedule to learners that share its epochs (docs/train/run-length.md).

Each of M learners takes fewer steps than the script, so on its schedule the model would get only part of the way. The
rate therefore stays at its peak until the last 1 / M of the run, which then holds the whole decay. Extra passes
(common/epochs.py) make up for the rest. Raising the rate instead can make a pretrained model collapse.
These rules are not part of arXiv 2604.21428.
"""

from __future__ import annotations

from collections.abc import Callable

from ..common.epochs import MAX_LEARNERS
from .state.timing import Progress

PEAK_SAMPLES = 100


def schedule_fraction(progress: Progress, peak: float) -> float:
    """Return the point of the script's schedule that applies now, given the fraction at which its warm-up ends.

    Example: with four learners and a peak at 0.1, the result is 0.1 until 0.775 of the run, and 0.5 at 0.875.

    A run that starts from a checkpoint holds the checkpoint's rate instead, because the peak would undo its decay.
    """
    delay = (min(progress.learners, MAX_LEARNERS) - 1) * (1 - progress.fraction)
    return min(progress.fraction, max(peak, progress.start_fraction, progress.fraction - delay))


def find_peak(schedule: Callable[[float], float]) -> float:
    """Return the first fraction at which `schedule` is highest. It is called with increasing fractions."""
    return max((sample / PEAK_SAMPLES for sample in range(PEAK_SAMPLES)), key=schedule)
