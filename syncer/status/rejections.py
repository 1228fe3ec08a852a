"""Count rejected messages per sender, and decide when to notify a sender that is rejected repeatedly. No I/O."""

from __future__ import annotations

from dataclasses import dataclass, field

from ...common.log import Repeats
from ...common.net.messages import MESSAGES, Who

REPEATED = 3
"""Consecutive rejections of one message kind after which they are reported as repeated."""
APART_SECONDS = 1.0
"""Rejections closer together than this count once: the chunks of one answer, or a flood."""
NOTICE_SECONDS, LONGEST_NOTICE_SECONDS = 10.0, 640.0
"""Initial and maximum interval between notices to one sender. The interval doubles each time."""
SETTLING_ROUND_TRIPS = 8
"""For this many round trips after a join, late deltas are expected: the learner's lead time is still being measured."""
SENDERS = 1000
"""Maximum number of senders remembered; the one that was rejected first is dropped first."""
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
class Streak:
    """Consecutive rejections of one message kind from one sender."""

    kind: str
    message: str = ""
    """Why the last one was rejected."""
    times: int = 0
    _apart: int = 0
    _counted_at: float = float("-inf")

    @property
    def repeated(self) -> bool:
        """Whether the streak is long enough to report."""
        return self._apart >= REPEATED

    def add(self, message: str, now: float) -> None:
        self.times, self.message = self.times + 1, message
        if now - self._counted_at >= APART_SECONDS:
            self._apart, self._counted_at = self._apart + 1, now

    def __str__(self) -> str:
        return f"{self.kind} {self.message} ({self.times} in a row)"


@dataclass
class _Sender:
    streaks: dict[str, Streak] = field(default_factory=dict)
    """By kind of message."""
    notices: Repeats = field(default_factory=lambda: Repeats(NOTICE_SECONDS, LONGEST_NOTICE_SECONDS))


class Rejections:
    """Current streaks of rejections of each known sender. Memory is O(SENDERS)."""

    def __init__(self) -> None:
        self._senders: dict[Who, _Sender] = {}

    def rejected(self, who: Who, kind: str, message: str, now: float) -> str:
        """Count a rejection; returns the notice to send to its sender now, or ''."""
        sender = self._senders.setdefault(who, _Sender())
        streak = sender.streaks.setdefault(kind, Streak(kind))
        streak.add(message, now)
        while len(self._senders) > SENDERS:
            del self._senders[next(iter(self._senders))]
        return str(streak) if streak.repeated and sender.notices.due(now) else ""

    def accepted(self, who: Who, kind: str) -> None:
        """End the streak for this message kind."""
        self._streaks(who).pop(kind, None)

    def of(self, who: Who, kind: str) -> Streak | None:
        """The current streak of this kind of message, if any."""
        return self._streaks(who).get(kind)

    def repeated(self, who: Who) -> str:
        """Describe this sender's repeated rejections, or return '' if there are none."""
        return "; ".join(str(streak) for streak in self._streaks(who).values() if streak.repeated)

    def _streaks(self, who: Who) -> dict[str, Streak]:
        return self._senders[who].streaks if who in self._senders else {}


def describe_rejection(reason: str, detail: str = "") -> str:
    """Format a rejection as its keyword followed by its detail or explanation."""
    more = detail.removeprefix(reason).removeprefix(": ") or MEANINGS.get(reason, "")
    return f"{reason}: {more}" if more else reason


def sender_from_topic(topic: bytes) -> tuple[str, str]:
    """Return the (name, kind) that a topic claims, with '?' for a missing or implausible part."""
    parts = topic.decode("ascii", "replace").split("/")
    name = parts[-2][:40] if len(parts) > 3 and parts[-2].isprintable() else "?"
    return name, parts[1] if len(parts) > 1 and parts[1] in MESSAGES else "?"
