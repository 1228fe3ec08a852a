"""Measures how much of each learner's recent work was merged. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ...common.run.metrics import LearnerMetrics
from .lost_tokens import AFTERMATH_CYCLES

WINDOW_CYCLES = 3
WINDOW_SECONDS = 15.0
"""The share of a learner's tokens that get merged is measured over windows of at least WINDOW_CYCLES sync intervals and
at least WINDOW_SECONDS.
"""
HOPELESS_SHARE = 0.1
HOPELESS_LOSS = 0.25
"""A learner that loses most of its work is reported early, after one sync interval instead of WINDOW_CYCLES. That
requires merged / (merged + lost) tokens below HOPELESS_SHARE, and lost / trained tokens of at least HOPELESS_LOSS.
"""


@dataclass(frozen=True)
class _Window:
    """A learner's metrics at the start of a measurement window, which may span several incarnations."""

    at: float
    cycle: float
    learner: LearnerMetrics
    follows_restart: bool = False
    """Whether the learner restarted during the previous window."""


class RecentShares:
    """Measures the share of each learner's tokens that were merged rather than lost, over its latest time window."""

    def __init__(self) -> None:
        self.by_name: dict[str, float] = {}
        self._windows: dict[str, _Window] = {}
        self._start_cycle = 0.0

    def skip_outage(self, cycle: float) -> None:
        """Discard the open measurement windows after a hub outage, so that no learner is blamed for the lost work."""
        self._windows = {}
        self._start_cycle = cycle + AFTERMATH_CYCLES if cycle else 0.0

    def update(self, learners: Sequence[LearnerMetrics], sync_every: int, cycle: float, now: float) -> None:
        """Compute the merged share of each learner whose window is over. `cycle` is the fractional cycle count."""
        if cycle <= self._start_cycle:
            return
        for learner in learners:
            window = self._windows.get(learner.name)
            if window is None or not _increase(window, learner, "tokens_reported"):  # it has not started to work
                self._windows[learner.name] = _Window(now, cycle, learner, bool(window and window.follows_restart))
                continue
            merged, lost = _increase(window, learner, "tokens_merged"), _increase(window, learner, "tokens_lost")
            share = merged / (merged + lost) if lost > 0 else 1.0
            is_mostly_settled = lost >= HOPELESS_LOSS * _increase(window, learner, "tokens_reported")
            cycles = 1 if share < HOPELESS_SHARE and is_mostly_settled else WINDOW_CYCLES
            if now - window.at < WINDOW_SECONDS or cycle - window.cycle < cycles:
                continue
            # A single crash or pause loses up to a cycle of work, which needs no advice. Repeated crashes do.
            has_restarted = learner.incarnation != window.learner.incarnation
            is_first_restart = has_restarted and not window.follows_restart
            was_interrupted = has_restarted or learner.state != "live"
            worked_briefly = _increase(window, learner, "local_steps") < sync_every
            if is_first_restart or (was_interrupted and worked_briefly):
                self.by_name.pop(learner.name, None)
            else:
                self.by_name[learner.name] = round(share, 4)
            self._windows[learner.name] = _Window(now, cycle, learner, has_restarted)

    def forget(self, name: str) -> None:
        self.by_name.pop(name, None)
        self._windows.pop(name, None)


def _increase(window: _Window, learner: LearnerMetrics, counter: str) -> int:
    return int(getattr(learner, counter) - getattr(window.learner, counter))
