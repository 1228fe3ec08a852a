"""A process's copy of the public model: all of its fragments, and which chunks to fetch. No I/O.

Vectors are replaced, never overwritten, so a caller may keep one. Everything missing, for whatever reason (a join, a
lost chunk, a missed update, a reset), is repaired by the same Fetch.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from ...common.errors import Malformed
from ...common.net.messages import FETCH_WINDOW, Keyframe, Update
from ...common.net.transfer import Fetcher
from ...common.tensors.codec import CODECS, check_finite
from ...common.tensors.digests import digest, model_hash, version_digest
from ...common.tensors.fragments import Fragment, Plan
from ..state.mailbox import PublicFragment
from .fragment_receiver import FragmentReceiver, Incoming


@dataclass(frozen=True)
class Request:
    """Missing chunks of one fragment version, to request from the syncer. `what` is "update" or "keyframe"."""

    what: str
    fragment: int
    version: int
    chunks: tuple[int, ...]


class PublicModel:
    """A process's copy of the model that the syncer publishes. It starts empty, with every fragment to be fetched.

    `static_bytes` is the size of the static tensors to fetch, or 0 if there are none or they are already held.
    """

    def __init__(
        self,
        plan: Plan,
        codec_down: str,
        term: int,
        static_bytes: int = 0,
    ) -> None:
        self.plan = plan
        self.term = term
        self.static: bytes | None = None if static_bytes else b""
        self._copies = [FragmentReceiver(f.index, f.length * 4, f, CODECS[f.codec(codec_down)]) for f in plan.fragments]
        self._static = FragmentReceiver(
            plan.static_index, static_bytes, None, CODECS["f32"], wants_keyframe=bool(static_bytes)
        )
        self._unsettled = {copy.index for copy in (*self._copies, self._static) if copy.wants_keyframe}
        """Indices of the fragments that may be missing data. Only these are checked when requests are due."""
        self.fetcher = Fetcher()

    # --- what is held ------------------------------------------------------------------------------------------------
    @property
    def complete(self) -> bool:
        """Whether the static tensors and some version of every fragment have arrived."""
        return self.static is not None and all(c.held is not None and not c.wants_keyframe for c in self._copies)

    def take_static(self) -> bytes:
        """Return the static tensors and release them, because they dominate the memory of a mostly frozen model."""
        static = self.static or b""
        self.static = b""
        return static

    @property
    def is_fetching(self) -> bool:
        """Whether any part of the model still has to be downloaded in full, rather than as an update."""
        return any(copy.wants_keyframe for copy in self._incomplete())

    @property
    def missing_bytes(self) -> int:
        return sum(copy.missing_bytes for copy in self._incomplete())

    @property
    def update_bytes(self) -> list[int]:
        """Maximum size of an update of each fragment."""
        return [copy.most_update_bytes for copy in self._copies]

    def size_of(self, chunk: Update | Keyframe) -> int:
        """Return the size of a chunk's payload in bytes. The simulator overrides this."""
        return len(chunk.payload)

    def fragments(self) -> list[PublicFragment]:
        """Return the fragments that are held, at any version: all of them if `complete`."""
        # `held` is read once, because the heartbeat thread may call this during a reset.
        return [held for copy in self._copies if (held := copy.held) is not None]

    def versions(self) -> list[int]:
        """Return the version that is held of each fragment; 0 for one that is being fetched anew."""
        return [0 if copy.held is None else copy.held.version for copy in self._copies]

    def hash(self) -> str:
        """Return the hash of the model, which must be `complete`. The mesh overrides this to gather the shards."""
        return model_hash(public.vector for public in self.fragments())

    def hold(self, fragment: Fragment, vector: Tensor, digest: str) -> Tensor:  # noqa: ARG002 - for a mesh
        """Return a new version's vector. The mesh overrides this to scatter it over the ranks."""
        return vector

    # --- current versions --------------------------------------------------------------------------------------------
    def note_versions(self, versions: Sequence[int], now: float) -> None:
        """Record the syncer's version of each fragment, from a heartbeat, so that missed updates are fetched."""
        if len(versions) == len(self._copies):
            for copy, version in zip(self._copies, versions, strict=True):
                self._note_version(copy, version, now)

    def note_version(self, fragment: int, version: int, now: float) -> None:
        """Record the syncer's version of one fragment, from a delta request, so a missed update is fetched."""
        if fragment < len(self._copies):
            self._note_version(self._copies[fragment], version, now)

    def _note_version(self, copy: FragmentReceiver, version: int, now: float) -> None:
        if version > copy.latest:
            if not copy.behind:
                copy.quiet_since = now
            copy.latest = version
            self._unsettled.add(copy.index)

    def resume(self, term: int, versions: Sequence[int], digests: Sequence[str]) -> set[int]:
        """Continue under a new syncer that holds these versions. Returns the fragments that differ from them.

        Raises:
            Malformed: There is not exactly one version and one digest per fragment.
        """
        if not len(versions) == len(digests) == len(self._copies):
            raise Malformed("field", f"{len(versions)} versions of {len(self._copies)} fragments in a welcome")
        self.term = term
        self.fetcher = Fetcher()
        for copy, version, prefix in zip(self._copies, versions, digests, strict=True):
            copy.resume(version, prefix)
        outdated = {copy.index for copy in self._copies if copy.behind}
        self._unsettled |= outdated
        return outdated

    def want_all(self) -> None:
        """Drop everything held and fetch every fragment again (a reset)."""
        for copy in self._copies:
            copy.held = None
            copy.updates.clear()
            self._want_keyframe(copy, copy.latest)

    # --- received payloads -------------------------------------------------------------------------------------------
    def take_update(self, message: Update, now: float) -> PublicFragment | None:
        """Store an update's chunk. Return the new version if it completes one, or else None. Raises Malformed."""
        if message.term != self.term or message.fragment >= len(self._copies):
            return None
        copy = self._copies[message.fragment]
        self._time_chunk(copy, message, now)
        copy.check_update(message)
        self._note_version(copy, message.version, now)
        if copy.held is not None and message.base_version < copy.held.version:
            return None
        copy.add_update(message)
        self._note_chunk(copy, message, now)
        if copy.held is None or copy.wants_keyframe or message.base_version == copy.held.version:
            copy.quiet_since = now  # later updates must not delay the request for a missed one
        return self._advance(copy, now)

    def take_keyframe(self, message: Keyframe, now: float) -> PublicFragment | None:
        """Store a chunk of a full fragment. Return the new version if it completes one, or None. Raises Malformed."""
        if message.term != self.term or message.fragment > len(self._copies):
            return None
        copy = self._copies[message.fragment] if message.fragment < len(self._copies) else self._static
        self._time_chunk(copy, message, now)
        incoming = copy.add_keyframe(message)
        if message.version >= copy.floor:
            self._note_chunk(copy, message, now)
        return self._finish_keyframe(copy, incoming, now) if incoming is not None and incoming.complete else None

    def _time_chunk(self, copy: FragmentReceiver, message: Update | Keyframe, now: float) -> None:
        """Record a chunk's arrival in the estimate of the downlink's rate, even if the chunk is obsolete."""
        if isinstance(message, Update) and not message.is_addressed:
            offset = self.fetcher.clock_offset
            due_at = None if offset is None else message.sent_at - offset
        else:  # the first chunk of an answer includes the round trip, which errs on the side of a small window
            due_at = copy.requested.get(_request_of(message))
        self.fetcher.link.record_arrival(self.size_of(message), due_at, now)

    def _note_chunk(self, copy: FragmentReceiver, message: Update | Keyframe, now: float) -> None:
        requested_at = copy.requested.pop(_request_of(message), None)
        if requested_at is not None and message.is_addressed:
            self.fetcher.note_answer(len(message.payload), requested_at, now)

    def _finish_keyframe(
        self, copy: FragmentReceiver, incoming: Incoming[Keyframe], now: float
    ) -> PublicFragment | None:
        content = incoming.assembly.payload
        first = incoming.first
        copy.keyframe = None
        if digest(content) != first.digest:
            copy.forget_requests()
            raise Malformed("digest", f"keyframe {first.version} of fragment {copy.index}")
        return self.take_content(copy.index, first.version, content, first.version_digest, now, step=first.t)

    def take_content(
        self, index: int, version: int, content: memoryview, identity: str, now: float, *, step: int = 0
    ) -> PublicFragment | None:
        """Store a verified fragment with the version digest `identity`, and return it; None for the static tensors."""
        copy = self._copies[index] if index < len(self._copies) else self._static
        if copy.fragment is None:
            self.static = bytes(content)
            copy.wants_keyframe = False
            return None
        vector = torch.frombuffer(content, dtype=torch.float32)
        try:
            check_finite(vector)
        except Malformed as error:
            copy.forget_requests()
            raise Malformed("nonfinite", f"keyframe {version} of fragment {copy.index}") from error
        copy.wants_keyframe = False
        vector = self.hold(copy.fragment, vector, identity)
        copy.hold(PublicFragment(version, vector, identity, step=step), now)
        return self._advance(copy, now) or copy.held

    def _advance(self, copy: FragmentReceiver, now: float) -> PublicFragment | None:
        """Apply the complete updates that follow the held version. Return the new version, or None if unchanged."""
        moved: PublicFragment | None = None
        while copy.held is not None and (incoming := copy.pop_update()) is not None:
            update = incoming.first
            try:
                vector = self.decode(copy.held, update, incoming.assembly.payload)
            except Malformed:
                self._want_keyframe(copy, update.version)
                raise
            moved = PublicFragment(update.version, vector, update.digest, update.contributors, update.t)
            copy.hold(moved, now)
        return moved

    def decode(self, held: PublicFragment, update: Update, payload: memoryview) -> Tensor:
        """Return `held` with an update applied, or raise Malformed on a wrong digest. The mesh overrides this."""
        vector = self._copies[update.fragment].codec.apply_step(held.vector, payload)
        self.verify(held, update, payload, vector)
        return vector

    def verify(self, held: PublicFragment, update: Update, payload: memoryview, vector: Tensor) -> None:
        """Raise Malformed unless the update's digest fits its payload and the resulting `vector`."""
        if version_digest(update.version, held.digest, payload, vector) != update.digest:
            raise Malformed("digest", f"update {update.version} of fragment {update.fragment}")

    # --- requests ----------------------------------------------------------------------------------------------------
    def requests(self, now: float, *, keyframes: bool = True) -> Iterator[Request]:
        """Yield requests for missing chunks, up to the limit on bytes in flight. The caller must send them at once."""
        incomplete = self._incomplete()
        oldest = min((at for copy in incomplete for at in copy.requested.values()), default=None)
        if oldest is not None:
            lost_before = self.fetcher.lost_before(oldest, _in_flight(incomplete), now)
            for copy in incomplete:
                copy.expire_requests(lost_before)
        in_flight = _in_flight(incomplete)
        for copy in incomplete:
            size = copy.chunk_bytes
            what, version, missing = copy.chunks_to_fetch(now, self.fetcher.drained_at)
            at_least = 0 if in_flight else 1  # the window of a thin link is smaller than a chunk
            count = min(FETCH_WINDOW, max(at_least, self.fetcher.room(in_flight) // size))
            chunks = tuple(sorted(c for c in missing if (what, c) not in copy.requested)[:count]) if count else ()
            if chunks and (keyframes or what == "update"):
                self.fetcher.note_request(in_flight, now)
                in_flight += len(chunks) * size
                copy.note_request(what, version, chunks, now)
                yield Request(what, copy.index, version, chunks)

    def _want_keyframe(self, copy: FragmentReceiver, floor: int) -> None:
        copy.want_keyframe(floor)
        self._unsettled.add(copy.index)

    def _incomplete(self) -> list[FragmentReceiver]:
        """Return the receivers that still need a keyframe or an update, in fragment order."""
        copies = [self._copies[p] if p < len(self._copies) else self._static for p in sorted(self._unsettled)]
        settled = {c.index for c in copies if not c.wants_keyframe and (c.held is None or not c.behind)}
        self._unsettled -= settled
        return [copy for copy in copies if copy.index not in settled]


def _in_flight(copies: Sequence[FragmentReceiver]) -> int:
    return sum(len(copy.requested) * copy.chunk_bytes for copy in copies)


def _request_of(message: Update | Keyframe) -> tuple[str, int]:
    """Return the key of a chunk in `FragmentReceiver.requested`."""
    return "update" if isinstance(message, Update) else "keyframe", message.chunk
