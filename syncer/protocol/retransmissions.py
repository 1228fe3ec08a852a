"""Retransmissions: requested chunks of updates and keyframes, gathered so that several learners share one answer."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from ...common.net.frames import split
from ...common.net.messages import Chunked, Fetch, Keyframe, Update
from ..model.global_model import GlobalModel

GATHER_SECONDS = 0.1
"""Time between two answers, in which requests are gathered. The first one is answered at once."""


@dataclass
class Retransmissions:
    """Requested chunks that were not sent yet. Memory: one set of chunk numbers for each fragment and kind."""

    model: GlobalModel
    epoch: int
    due_at: float | None = None
    """Time at which the gathered requests are answered; None without any."""
    updates: dict[int, tuple[Update, memoryview]] = field(default_factory=dict)
    """Fragment -> a chunk of the Update that made its version, and the whole payload."""
    _answered_at: float = -math.inf
    _requested: dict[tuple[str, int], set[int]] = field(default_factory=dict)

    def request(self, fetch: Fetch, now: float) -> None:
        if fetch.fragment <= self.model.plan.P:
            self._requested.setdefault((fetch.what, fetch.fragment), set()).update(fetch.chunks)
            self.due_at = max(now, self._answered_at + GATHER_SECONDS)

    def due(self, now: float, t: int) -> Iterator[Chunked]:
        """The messages due at `now`, global step `t`: each requested chunk once, ordered by kind and fragment."""
        if self.due_at is None or now < self.due_at:
            return
        requested, self._requested, self.due_at, self._answered_at = self._requested, {}, None, now
        for (what, fragment), chunks in sorted(requested.items()):
            if what != "update":
                content = self.model.keyframe(fragment)
                for part in split(content.payload, sorted(chunks)):
                    yield Keyframe(
                        run=self.model.settings.run,
                        epoch=self.epoch,
                        t=t,
                        fragment=fragment,
                        version=content.version,
                        digest=content.digest,
                        version_digest=content.version_digest,
                        **part,
                    )
            elif fragment in self.updates:
                update, payload = self.updates[fragment]
                yield from (replace(update, **part) for part in split(payload, sorted(chunks)))
