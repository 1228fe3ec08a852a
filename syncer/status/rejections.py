"""Finds the members whose messages are rejected again and again. No I/O."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from ...common.net.messages import Who

REPEATED = 3
REPEATED_SECONDS = 2.0
"""A learner's rejected messages appear in the status once REPEATED or more in a row span at least REPEATED_SECONDS. The
chunks of a single delta arrive faster than that.
"""
FORGET_SECONDS = 600.0
"""A streak of rejections is forgotten after this long without a further one."""


@dataclass
class _Streak:
    """Consecutive rejections of one kind of message from one member."""

    first_at: float
    last_at: float = 0.0
    last_reason: str = ""
    times: int = 0


class Rejections:
    """Tracks each member's consecutive rejected messages, by kind of message."""

    def __init__(self) -> None:
        self._streaks: dict[Who, dict[str, _Streak]] = {}

    def rejected(self, who: Who, kind: str, reason: str, now: float) -> None:
        streak = self._streaks.setdefault(who, {}).setdefault(kind, _Streak(now))
        streak.last_at = now
        streak.last_reason = reason
        streak.times = streak.times + 1

    def accepted(self, who: Who, kind: str) -> None:
        self._streaks.get(who, {}).pop(kind, None)

    def expire(self, members: Collection[Who], now: float) -> None:
        """Forget old streaks, and those of senders other than `members`."""
        self._streaks = {
            who: {kind: streak for kind, streak in streaks.items() if now - streak.last_at < FORGET_SECONDS}
            for who, streaks in self._streaks.items()
            if who in members
        }

    def repeated(self, who: Who) -> str:
        """Describe this member's repeated rejections, or return '' if there are none."""
        return "; ".join(
            f"{kind} {streak.last_reason} ({streak.times} in a row)"
            for kind, streak in self._streaks.get(who, {}).items()
            if streak.times >= REPEATED and streak.last_at - streak.first_at >= REPEATED_SECONDS
        )
