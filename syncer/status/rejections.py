"""Describes rejected messages, and finds the members whose messages are rejected again and again. No I/O."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from ...common.net.messages import MESSAGES, Who

REPEATED, REPEATED_SECONDS = 3, 2.0
"""A streak is reported once it has this many rejections over this long. The chunks of one delta arrive faster."""
FORGET_SECONDS = 600.0
"""A streak also ends if its kind of message is no longer sent."""
MEANINGS = {
    "attempt": "it arrived after the syncer had started a newer attempt",
    "duplicate": "the same answer was accepted before",
    "empty": "it covers 0 tokens or 0 steps, and session.step(tokens=...) must count what was trained on",
    "late": "it arrived after its call was closed",
    "overlap": "it covers work that was already merged",
    "stale": "it is based on a version that is no longer kept",
    "stranger": "its sender is not a member",
    "unreported": "it covers more tokens than its sender has reported",
}
"""Explanations of reasons that come without a detail."""


@dataclass
class _Streak:
    """Consecutive rejections of one kind of message from one member."""

    first_at: float
    last_at: float = 0.0
    last_reason: str = ""
    times: int = 0


class Rejections:
    """The current streaks of each member, by kind of message."""

    def __init__(self) -> None:
        self._streaks: dict[Who, dict[str, _Streak]] = {}

    def rejected(self, who: Who, kind: str, reason: str, now: float) -> None:
        streak = self._streaks.setdefault(who, {}).setdefault(kind, _Streak(now))
        streak.last_at, streak.last_reason, streak.times = now, reason, streak.times + 1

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


def describe_rejection(reason: str, detail: str = "") -> str:
    """Format a rejection as its keyword followed by its detail or explanation."""
    more = detail.removeprefix(reason).removeprefix(": ") or MEANINGS.get(reason, "")
    return f"{reason}: {more}" if more else reason


def sender_from_topic(topic: bytes) -> tuple[str, str]:
    """Return the (name, kind) that a topic claims, with '?' for a missing or implausible part."""
    parts = topic.decode("ascii", "replace").split("/")
    name = parts[-2][:40] if len(parts) > 3 and parts[-2].isprintable() else "?"
    return name, parts[1] if len(parts) > 1 and parts[1] in MESSAGES else "?"
