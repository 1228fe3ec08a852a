"""Outgoing chunks: how much of an update is broadcast, and the chunks that individual learners fetch. No I/O."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace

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
VERSIONS_KEPT = 8
"""Updates per fragment that can be fetched. Eight int4 updates are larger than a keyframe."""
CACHE_BYTES, CACHE_UPDATES = 64 * 2**20, 4
"""Updates are evicted from memory while both limits are exceeded."""


class Retransmissions:
    """Paces updates and serves fetches.

    PUB/SUB has no backpressure, so only the start of a large update is broadcast, and each learner fetches the rest at
    the rate of its own link. Requesters are served round-robin. Pending requests hold no payloads.
    """

    def __init__(self, model: GlobalModel, epoch: int) -> None:
        self._model, self._epoch = model, epoch
        self._cache: dict[tuple[int, int], tuple[Update, memoryview]] = {}
        """(fragment, version) -> first chunk and payload, oldest first."""
        self._cache_bytes = 0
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
        self._evict((first.fragment, first.version - VERSIONS_KEPT))
        self._keep(first, payload)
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
            if what == "update" and (fragment, version) in self._cache:
                update, payload = self._cache[fragment, version]
                yield from (Repair(name=name, **(vars(update) | part)) for part in split(payload, [chunk]))
            else:
                yield from self._keyframe(name, fragment, chunk, t)

    def _keep(self, first: Update, payload: memoryview) -> None:
        self._cache[first.fragment, first.version] = first, payload
        self._cache_bytes += len(payload)
        for fragment, version in list(self._cache)[:-CACHE_UPDATES]:
            if self._cache_bytes > CACHE_BYTES and version < self._model.versions[fragment]:
                self._evict((fragment, version))

    def _evict(self, key: tuple[int, int]) -> None:
        if key in self._cache:
            self._cache_bytes -= len(self._cache.pop(key)[1])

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
