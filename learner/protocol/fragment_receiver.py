"""One fragment of a process's public model, and the received chunks of its newer versions. No I/O."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field, replace
from typing import Generic, TypeVar

import torch

from ...common.config import CHUNK_BYTES
from ...common.errors import Malformed
from ...common.net.frames import chunk_count
from ...common.net.messages import Keyframe, Update
from ...common.net.transfer import Assembly
from ...common.tensors.codec import Codec
from ...common.tensors.fragments import Fragment
from ..state.mailbox import PublicFragment

GAP_SECONDS = 1.5
"""Time that an outdated fragment waits for a chunk of its next update before the missing chunks are requested."""
UPDATE_TRIES = 3
"""After this many failed requests for an update, the fragment's full values (a keyframe) are requested instead."""
UPDATES_KEPT = 3
"""Maximum number of a fragment's updates that are buffered while an earlier update or a keyframe is missing."""


Payload = TypeVar("Payload", Update, Keyframe)


@dataclass
class Incoming(Generic[Payload]):
    """A payload being received: the message of its first chunk, and the chunks so far."""

    first: Payload
    assembly: Assembly

    @property
    def complete(self) -> bool:
        return not self.assembly.missing


@dataclass
class FragmentReceiver:
    """Reassembles one fragment's updates and full copies (keyframes) from chunks, and tracks the missing chunks.

    One more receiver downloads the frozen parameters and constant buffers (the static tensors).
    """

    index: int
    keyframe_bytes: int
    fragment: Fragment | None
    """The fragment that is received, or None for the static tensors."""
    codec: Codec
    """The codec of this fragment's updates."""
    held: PublicFragment | None = None
    latest: int = 0
    """The newest version that the syncer is known to have published."""
    missed: int = 0
    """Updates up to this version will not be broadcast again, so they are fetched without waiting."""
    wants_keyframe: bool = True
    floor: int = 0
    """The oldest acceptable version of a full copy (keyframe) of the fragment. Chunks of older ones are ignored."""
    keyframe: Incoming[Keyframe] | None = None
    updates: dict[int, Incoming[Update]] = field(default_factory=dict)
    """Partly or fully received updates that are not applied yet, by the version that they apply to."""
    quiet_since: float = 0.0
    """When a missing chunk last came, or when the fragment was first found to be incomplete."""
    requested: dict[tuple[str, int], float] = field(default_factory=dict)
    """The time of each unanswered request, by ("update" or "keyframe", chunk index)."""
    tries: int = 0
    """Number of times that requested chunks did not arrive."""

    @property
    def behind(self) -> bool:
        return self.held is None or self.held.version < self.latest

    @property
    def chunk_bytes(self) -> int:
        """The approximate chunk size. An update's chunks may be smaller."""
        return max(1, min(CHUNK_BYTES, self.keyframe_bytes))

    @property
    def missing_bytes(self) -> int:
        """Bytes that remain of the keyframe or update being received, rounded up to whole chunks."""
        incoming = self.keyframe if self.wants_keyframe else self._partial_update()
        if incoming is None:
            return self.keyframe_bytes if self.wants_keyframe else 0
        return len(incoming.assembly.missing) * self.chunk_bytes

    def _partial_update(self) -> Incoming[Update] | None:
        """Return the latest version's incomplete update if all earlier updates have arrived, or else None."""
        base = (self.keyframe.first if self.keyframe else None) if self.wants_keyframe else self.held
        update = None if base is None else self.updates.get(base.version)
        while update is not None and update.complete:
            update = self.updates.get(update.first.version)
        return update if update is not None and update.first.version == self.latest else None

    def hold(self, public: PublicFragment, now: float) -> None:
        """Make `public` the fragment's current version, and drop the older updates and the pending requests."""
        self.held = public
        self.latest = max(self.latest, public.version)
        self.quiet_since = now
        self.forget_requests()
        for base in [base for base in self.updates if base < public.version]:
            del self.updates[base]

    def resume(self, version: int, digest_prefix: str) -> None:
        """Switch to a new syncer that is at `version`, and drop the received data that conflicts with it.

        An older version is kept too: if its history differs, the next update fails its digest check.
        """

        def is_current(other: PublicFragment | Update) -> bool:
            return (other.version, other.digest[:16]) == (version, digest_prefix)

        self.latest = self.missed = self.floor = version
        self.forget_requests()
        if self.held is None or self.wants_keyframe or not (self.held.version < version or is_current(self.held)):
            self.held = None
            self.updates = {}
            self.want_keyframe(version)
        self.updates = {base: each for base, each in self.updates.items() if is_current(each.first)}

    # --- received chunks ---------------------------------------------------------------------------------------------
    def check_update(self, message: Update) -> None:
        """Raise Malformed if the update is invalid for this fragment."""
        if message.codec != self.codec.name or message.version <= message.base_version:
            raise Malformed("update", f"codec {message.codec}, version {message.version} on {message.base_version}")
        most_bytes = self.most_update_bytes
        if message.size > most_bytes:
            raise Malformed("size", f"{message.size} bytes, expected at most {most_bytes}")

    def add_update(self, message: Update) -> None:
        """Store a chunk that has passed `check_update`, and drop the oldest updates if too many are buffered."""
        incoming = self.updates.get(message.base_version)
        if incoming is None or not _same(incoming.first, message):
            incoming = self.updates[message.base_version] = Incoming(message, Assembly(message.size))
            if len(self.updates) > UPDATES_KEPT:
                self._advance_keyframe(message.base_version)
            needed = self.held.version if self.held is not None and not self.wants_keyframe else None
            for base in sorted(self.updates, key=lambda base: (base == needed, base))[:-UPDATES_KEPT]:
                del self.updates[base]
        incoming.assembly.add(message)

    def pop_update(self) -> Incoming[Update] | None:
        """Remove and return the update that follows the held version, or None unless it has fully arrived."""
        if self.held is None or self.wants_keyframe:
            return None
        incoming = self.updates.get(self.held.version)
        return self.updates.pop(self.held.version) if incoming is not None and incoming.complete else None

    def add_keyframe(self, message: Keyframe) -> Incoming[Keyframe] | None:
        """Store a chunk of a full copy of the fragment. Return the copy so far, or None if the chunk is unwanted."""
        is_newer = self.held is not None and message.version > self.held.version
        if is_newer and not self.wants_keyframe and ("update", message.chunk) in self.requested:
            # The syncer no longer has the update, and sends the same chunks of a keyframe instead.
            in_flight = {("keyframe", chunk): at for (_, chunk), at in self.requested.items()}
            self.want_keyframe(message.version)
            self.requested = in_flight
        if not self.wants_keyframe or message.version < self.floor:
            return None
        if message.size != self.keyframe_bytes:
            raise Malformed("size", f"{message.size} bytes, expected {self.keyframe_bytes}")
        self._advance_keyframe(message.version)
        incoming = self.keyframe
        if incoming is not None and message.version < incoming.first.version:
            return None
        if incoming is not None and message.version > incoming.first.version and self._partial_update() is not None:
            return None  # fetching this chunk again after the update is cheaper than starting over
        if incoming is None or not _same(incoming.first, message):
            incoming = self.keyframe = Incoming(message, Assembly(message.size))
        incoming.first = message  # updates may have been applied since the first one: this one has the content's digest
        incoming.assembly.add(message)
        return incoming

    def _advance_keyframe(self, to_version: int) -> None:
        """Apply the complete updates to a partly received keyframe, so that its remaining chunks may be newer.

        Otherwise no keyframe would ever be complete if a fragment is merged faster than it can be fetched. A codec
        steps each element by itself, so chunks that are still missing may hold any finite values meanwhile.
        """
        keyframe = self.keyframe
        while keyframe is not None and keyframe.first.version < to_version and self.fragment is not None:
            update = self.updates.get(keyframe.first.version)
            if update is None or not update.complete:
                return
            del self.updates[keyframe.first.version]
            keyframe.assembly.clear_missing()
            values = torch.frombuffer(keyframe.assembly.payload, dtype=torch.float32)
            values.copy_(self.codec.apply_step(values, update.assembly.payload))
            keyframe.first = replace(keyframe.first, version=update.first.version, version_digest=update.first.digest)

    # --- what to fetch -----------------------------------------------------------------------------------------------
    def want_keyframe(self, floor: int) -> None:
        """Fetch this fragment again, at version `floor` or newer."""
        self.wants_keyframe = True
        self.floor = floor
        self.keyframe = None
        self.forget_requests()

    def chunks_to_fetch(self, now: float, drained_at: float) -> tuple[str, int, set[int]]:
        """Return ("update" or "keyframe", version, chunks) to request, without chunks that may still be broadcast.

        Every chunk that was due before the time `drained_at` has either arrived or been lost.
        """
        held = self.held
        is_quiet = now - self.quiet_since >= GAP_SECONDS and drained_at >= self.quiet_since
        if (update := self._partial_update()) is not None:
            is_lost = is_quiet or self.latest <= self.missed
            return "update", self.latest, update.assembly.missing if is_lost else set()
        if not self.wants_keyframe and held is not None and self.behind:
            version = held.version + 1
            # Updates arrive in order, so there is no need to wait for those before one that has arrived.
            self.missed = max(self.missed, *self.updates, self.latest if is_quiet else 0)
            if version > self.missed:
                return "update", version, set()
            absent = self.latest - held.version - sum(each.complete for each in self.updates.values())
            is_cheaper = absent <= 1 or absent * self.most_update_bytes < self.keyframe_bytes
            if is_cheaper and self.tries < UPDATE_TRIES:
                if (update := self.updates.get(held.version)) is not None:
                    return "update", version, update.assembly.missing
                return "update", version, set(range(chunk_count(self.most_update_bytes)))
            self.want_keyframe(self.latest)
        if not self.wants_keyframe:
            return "keyframe", 0, set()
        every = range(chunk_count(self.keyframe_bytes))
        missing = set(every) if self.keyframe is None else self.keyframe.assembly.missing
        return "keyframe", max(self.floor, self.latest), missing

    def note_request(self, what: str, version: int, chunks: Collection[int], now: float) -> None:
        """Record a request for these chunks of `version`."""
        if self.keyframe is None and not self.requested:  # chunks in flight must not become obsolete
            self.floor = max(self.floor, version)
        self.requested.update({(what, chunk): now for chunk in chunks})

    def expire_requests(self, before: float) -> None:
        """Count the chunks that were requested before this time as lost."""
        kept = {key: at for key, at in self.requested.items() if at >= before}
        if len(kept) < len(self.requested):
            self.tries += 1
        self.requested = kept

    def forget_requests(self) -> None:
        self.requested.clear()
        self.tries = 0

    @property
    def most_update_bytes(self) -> int:
        return self.codec.most_bytes(self.keyframe_bytes // 4)  # a keyframe is f32


def _same(first: Update | Keyframe, other: Update | Keyframe) -> bool:
    return _identity(first) == _identity(other)


def _identity(message: Update | Keyframe) -> tuple[int, int, str]:
    return message.version, message.size, message.version_digest if isinstance(message, Keyframe) else message.digest
