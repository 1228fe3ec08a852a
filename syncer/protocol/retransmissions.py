"""Serves the chunks that individual learners fetch: keyframes, and the updates that they missed. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

from ...common.net.frames import split
from ...common.net.messages import Fetch, Keyframe, Update
from ..model.global_model import GlobalModel
from .bookkeeping import UpdateLocation

MAX_REQUESTERS = 1024
MAX_PENDING_CHUNKS = 512
"""At most MAX_REQUESTERS learners can have queued download requests, each for at most MAX_PENDING_CHUNKS chunks.
Further requests are dropped, and learners repeat them.
"""
BATCH_CHUNKS = 16
"""Chunks served per iteration of the syncer's loop, so that requests cannot delay rounds."""
VERSIONS_KEPT = 8
"""The number of recent updates per fragment that can be fetched. Eight int4 updates are larger than a keyframe."""
SUPERSEDED_BYTES = 64 * 2**20
CACHE_BYTES = 256 * 2**20
"""Above SUPERSEDED_BYTES, the update cache evicts updates whose fragment has a newer version. Above CACHE_BYTES, it
evicts current ones too. Evicted updates can still be read from the log.
"""
CACHE_UPDATES = 4
"""This many recent updates stay cached regardless of size, because learners are still fetching them."""

_Chunk = tuple[str, int, int, int]
"""Identifies a requested chunk: (kind of payload, fragment, version, chunk index)."""
_Queues = dict[str, dict[_Chunk, None]]
"""The chunks that each learner has requested, in order, by its name."""


class Retransmissions:
    """Serves learners' requests for chunks of keyframes and of missed updates.

    Every update is broadcast once, in full. PUB/SUB has no backpressure, so the broker drops what does not fit into a
    slow learner's queue, and that learner fetches the rest at the rate of its own link. Requesters are served
    round-robin. Pending requests hold no payloads.

    Recent updates are cached. Requests for the others wait while the caller reads them from the log (`next_read`).
    """

    def __init__(self, model: GlobalModel, term: int) -> None:
        self._model = model
        self._term = term
        self._cache: dict[tuple[int, int], tuple[Update, memoryview]] = {}
        """The first chunk and the whole payload of each cached update, by (fragment, version), oldest first."""
        self._cache_bytes = 0
        self._entries: dict[tuple[int, int], int] = {}
        """(fragment, version) -> number of the log entry with that update."""
        self._pending: _Queues = {}
        self._awaiting_log: _Queues = {}
        self._is_reading = False

    @property
    def pending(self) -> bool:
        return bool(self._pending)

    @property
    def log_index(self) -> tuple[UpdateLocation, ...]:
        """The log entry of each recent update. Checkpoints store it, as replay cannot rebuild it."""
        return tuple(
            UpdateLocation(fragment=fragment, version=version, entry=entry)
            for (fragment, version), entry in self._entries.items()
        )

    def note_logged(self, fragment: int, version: int, entry: int) -> None:
        self._entries[fragment, version] = entry
        self._entries.pop((fragment, version - VERSIONS_KEPT), None)

    def publish(self, first: Update, payload: memoryview) -> list[Update]:
        """Keep an update for fetches, and return its chunks, beginning with `first`."""
        self._evict((first.fragment, first.version - VERSIONS_KEPT))
        self._keep(first, payload)
        return [first, *(replace(first, **part) for part in split(payload, range(1, first.chunks)))]

    def request(self, fetch: Fetch) -> None:
        """Queue the requested chunks, unless they are queued already or a limit is reached."""
        if fetch.fragment <= self._model.plan.P:
            version = fetch.version if fetch.what == "update" else 0
            _enqueue(
                self._pending, fetch.name, [(fetch.what, fetch.fragment, version, chunk) for chunk in fetch.chunks]
            )

    def next_read(self) -> int | None:
        """Return the log entry to read and pass to `loaded`, if any. One read is in flight at a time."""
        if self._is_reading or not self._awaiting_log:
            return None
        name = next(iter(self._awaiting_log))
        queue = self._awaiting_log[name] = self._awaiting_log.pop(name)
        _, fragment, version, _ = next(iter(queue))
        entry = self._entries.get((fragment, version))
        self._is_reading = entry is not None
        self._release()
        return entry

    def loaded(self, entry: int, updates: Iterable[tuple[Update, memoryview]]) -> None:
        """Cache the updates read from a log entry. Pass none if it was unreadable: requesters get keyframes."""
        found = {(first.fragment, first.version): (first, payload) for first, payload in updates}
        self._entries = {key: number for key, number in self._entries.items() if number != entry or key in found}
        for key in found.keys() & {chunk[1:3] for queue in self._awaiting_log.values() for chunk in queue}:
            first, payload = found[key]
            self._keep(replace(first, term=self._term), payload)
        self._is_reading = False
        self._release()

    def _release(self) -> None:
        """Move the requested chunks that no longer need a read from the log back into the send queue."""
        waiting, self._awaiting_log = self._awaiting_log, {}
        for name, queue in waiting.items():
            for chunk in queue:
                _enqueue(self._awaiting_log if self._needs_log(chunk) else self._pending, name, [chunk])

    def _needs_log(self, chunk: _Chunk) -> bool:
        what, fragment, version, _ = chunk
        return what == "update" and (fragment, version) in self._entries and (fragment, version) not in self._cache

    def next_batch(self, t: int) -> Iterator[Keyframe | Update]:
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
            if self._needs_log(key):
                _enqueue(self._awaiting_log, name, [key])
            elif what == "update" and (fragment, version) in self._cache:
                update, payload = self._cache[fragment, version]
                yield from (replace(update, name=name, **part) for part in split(payload, [chunk]))
            else:
                yield from self._keyframe(name, fragment, chunk, t)

    def _keep(self, first: Update, payload: memoryview) -> None:
        self._evict((first.fragment, first.version))
        self._cache[first.fragment, first.version] = first, payload
        self._cache_bytes += len(payload)
        if self._cache_bytes <= SUPERSEDED_BYTES:
            return
        for fragment, version in list(self._cache)[:-CACHE_UPDATES]:
            if self._cache_bytes > (SUPERSEDED_BYTES if version < self._model.versions[fragment] else CACHE_BYTES):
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
                term=self._term,
                t=t,
                fragment=fragment,
                version=content.version,
                digest=content.digest,
                version_digest=content.version_digest,
                **part,
            )


def _enqueue(queues: _Queues, name: str, chunks: list[_Chunk]) -> None:
    if chunks and (name in queues or len(queues) < MAX_REQUESTERS):
        queue = queues.setdefault(name, {})
        queue.update(dict.fromkeys(chunks[: MAX_PENDING_CHUNKS - len(queue)]))
