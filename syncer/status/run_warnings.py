"""Keeps the warnings that bear on the final model, even after their learners have left. No I/O."""

from __future__ import annotations

from dataclasses import dataclass, field

from ...common.schema import Record

NAMED_LEARNERS = 4
"""A warning names at most this many of the learners that have reported it."""


class _Warning(Record, frozen=True, kw_only=True):
    message: str = ""
    learners: tuple[str, ...] = ()
    """The learners that have reported this kind of warning. The message is the latest one of the first of them."""


@dataclass
class RunWarnings:
    """Stores one message for each kind in MODEL_WARNINGS, because copies of a script all report the same problem."""

    by_kind: dict[str, _Warning] = field(default_factory=dict)

    def record(self, kind: str, message: str) -> None:
        """Store a warning that the syncer has found, in place of any earlier one of its kind."""
        self.by_kind[kind] = _Warning(message=message)

    def report(self, kind: str, message: str, learner: str) -> None:
        """Store a learner's warning. It cannot replace the message of another learner."""
        stored = self.by_kind.get(kind, _Warning())
        names = stored.learners
        if learner not in names and len(names) <= NAMED_LEARNERS:
            names = (*names, learner)
        self.by_kind[kind] = _Warning(message=message if learner == names[0] else stored.message, learners=names)

    def messages(self) -> dict[str, str]:
        """Return the message of each kind. Those from learners begin with their names."""
        messages = {}
        for kind, warning in self.by_kind.items():
            names = warning.learners
            listed = ", ".join(sorted(names[:NAMED_LEARNERS])) + (" and others" if len(names) > NAMED_LEARNERS else "")
            messages[kind] = f"{listed}: {warning.message}" if names else warning.message
        return messages
