"""Keeps the warnings that bear on the final model, even after their learners have left. No I/O."""

from __future__ import annotations

from typing import Any

NAMED_LEARNERS = 4
"""A warning names at most this many of the learners that have reported it."""


class RunWarnings:
    """Stores one message for each kind in MODEL_WARNINGS, because copies of a script all report the same problem."""

    def __init__(self) -> None:
        self._by_kind: dict[str, tuple[list[str], str]] = {}
        """The learners that have reported each kind, and the latest message of the first of them."""

    def record(self, kind: str, message: str) -> None:
        """Store a warning that the syncer has found, in place of any earlier one of its kind."""
        self._by_kind[kind] = [], message

    def report(self, kind: str, message: str, learner: str) -> None:
        """Store a learner's warning. It cannot replace the message of another learner."""
        names, stored = self._by_kind.get(kind, ([], ""))
        if learner not in names and len(names) <= NAMED_LEARNERS:
            names = [*names, learner]
        self._by_kind[kind] = names, message if learner == names[0] else stored

    def messages(self) -> dict[str, str]:
        """Return the message of each kind. Those from learners begin with their names."""
        messages = {}
        for kind, (names, message) in self._by_kind.items():
            listed = ", ".join(sorted(names[:NAMED_LEARNERS])) + (" and others" if len(names) > NAMED_LEARNERS else "")
            messages[kind] = f"{listed}: {message}" if names else message
        return messages

    def to_json(self) -> dict[str, Any]:
        return dict(self._by_kind)

    def load_json(self, saved: dict[str, Any]) -> None:
        self._by_kind = {kind: (names, message) for kind, (names, message) in saved.items()}
