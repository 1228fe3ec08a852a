"""Outgoing chunks: how much of an update is broadcast, and the chunks that individual learners fetch. No I/O."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from ...common.net.frames import chunk_count, split
from ...common.net.messages import Fetch, Keyframe, Repair, Update
from ..model.global_model import GlobalModel

BURST_CHUNKS = 32
"""Chunks that are broadcast at once, and per second. Together with a learner's fetch window they fit into half of the
broker's queue, which is all that ZeroMQ guarantees: it frees queue space in halves."""
MAX_REQUESTERS, MAX_PENDING_CHUNKS = 1024, 512
"""Limits on the names with pending requests, and on the chunks for each name. Learners repeat a dropped request."""
BATCH_CHUNKS = 16
"""Chunks served per turn of the syncer's loop, so that requests cannot delay rounds."""
OLDER_UPDATES, OLDER_SECONDS = 3, 5.0
"""Limits on the superseded updates that are kept per fragment, for cycles that are shorter than a repair."""


class _Published(NamedTuple):
    at: float
    first: Update
    payload: memoryview


class Retransmissions:
    """Paces updates and serves fetches.

    PUB/SUB has no backpressure, so only the start of a large update is broadcast, and each learner fetches the rest at
    the rate of its own link. Requesters are served round-robin. Pending requests hold no payloads.
    """

    def __init__(self, model: GlobalModel, epoch: int) -> None:
        self._model, self._epoch = model, epoch
        self._updates: dict[int, list[_Published]] = {}
        """Fragment -> its recent updates, newest first."""
        self._pending: dict[str, dict[tuple[str, int, int, int], None]] = {}
        """Name -> ordered set of (what, fragment, version, chunk)."""
        self._budget, self._budget_at = 0.0, -math.inf

    @property
    def pending(self) -> bool:
        return bool(self._pending)

    def publish(self, first: Update, payload: memoryview, now: float) -> list[Update]:
        """Keep an update for fetches, and return the chunks to broadcast. These always include `first`."""
        self._budget = min(BURST_CHUNKS, self._budget + (now - self._budget_at) * BURST_CHUNKS)
        others = chunk_count(len(payload)) - 1
        sent = min(others, int(self._budget))
        self._budget, self._budget_at = self._budget - sent, now
        first = replace(first, withheld=others - sent)
        older = [each for each in self._updates.get(first.fragment, ()) if now - each.at < OLDER_SECONDS]
        self._updates[first.fragment] = [_Published(now, first, payload), *older[:OLDER_UPDATES]]
        return [first, *(replace(first, **part) for part in split(payload, range(1, 1 + sent)))]

    def request(self, fetch: Fetch) -> None:
        """Queue the requested chunks, unless they are queued already or a limit is reached."""
        has_room = fetch.name in self._pending or len(self._pending) < MAX_REQUESTERS
        if has_room and fetch.chunks and fetch.fragment <= self._model.plan.P:
            queue = self._pending.setdefault(fetch.name, {})
            for chunk in fetch.chunks[: MAX_PENDING_CHUNKS - len(queue)]:
                queue[fetch.what, fetch.fragment, fetch.version if fetch.what == "update" else 0, chunk] = None

    def next_batch(self, t: int) -> Iterator[Keyframe | Repair]:
        """Yield the next requested chunks, at global step `t`."""
        for _ in range(BATCH_CHUNKS):
            if not self._pending:
                return
            name = next(iter(self._pending))
            queue = self._pending.pop(name)
            what, fragment, version, chunk = key = next(iter(queue))
            del queue[key]
            if queue:
                self._pending[name] = queue
            if what == "keyframe":
                yield from self._keyframe(name, fragment, chunk, t)
            elif kept := self._updates.get(fragment):
                _, update, payload = next((each for each in kept if each.first.version == version), kept[0])
                yield from (Repair(name=name, **(vars(update) | part)) for part in split(payload, [chunk]))

    def _keyframe(self, name: str, fragment: int, chunk: int, t: int) -> Iterator[Keyframe]:
        content = self._model.keyframe(fragment)
        for part in split(content.payload, [chunk]):
            yield Keyframe(
                run=self._model.settings.run,
                name=name,
                epoch=self._epoch,
                t=t,
                fragment=fragment,
                version=content.version,
                digest=content.digest,
                version_digest=content.version_digest,
                **part,
            )
