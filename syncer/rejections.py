"""Helpers that describe why a message was rejected, and identify its sender."""

from __future__ import annotations

from ..common.net.messages import MESSAGES

MEANINGS = {
    "attempt": "it arrived after the syncer had started a newer attempt",
    "duplicate": "the same answer was accepted before",
    "empty": "it covers 0 tokens or 0 steps, and session.step(tokens=...) must count what was trained on",
    "late": "it arrived after its round had closed",
    "overlap": "it covers work that was already merged",
    "stale": "it is based on a version that is no longer kept",
    "stranger": "its sender is not a member",
    "unreported": "it covers more tokens than its sender has reported",
}
"""The default explanation of each rejection keyword, used if a rejection has no detail of its own."""


def describe_rejection(reason: str, detail: str = "") -> str:
    """Format a rejection as its keyword followed by its detail or explanation."""
    more = detail.removeprefix(reason).removeprefix(": ") or MEANINGS.get(reason, "")
    return f"{reason}: {more}" if more else reason


def sender_from_topic(topic: bytes) -> tuple[str, str]:
    """Return the sender's name and the message kind in a topic, with '?' for a missing or implausible part."""
    parts = topic.decode("ascii", "replace").split("/")
    name = parts[-2][:40] if len(parts) > 3 and parts[-2].isprintable() else "?"
    return name, parts[1] if len(parts) > 1 and parts[1] in MESSAGES else "?"
