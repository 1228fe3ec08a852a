"""Assemble, decode and validate deltas.

Headers are checked before memory is allocated.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import TypeVar

import torch

from ...common.config import CHUNK_BYTES
from ...common.errors import Malformed
from ...common.net.messages import LAST_DELTA, Chunked, Delta, Who
from ...common.net.transfer import Assembly
from ...common.tensors.codec import CODECS
from ...common.tensors.flat_vectors import bytes_of
from ...common.tensors.spill_file import SpillFile
from ..model import spill
from ..model.global_model import GlobalModel
from ..rounds.types import ClosedRound, Contribution

Key = TypeVar("Key")


def _identity(delta: Delta) -> tuple[int, int, int]:
    """Return the key that identifies this delta among its sender's, while its chunks are reassembled."""
    if delta.attempt == LAST_DELTA:
        return delta.incarnation, delta.fragment, delta.size
    return delta.round_id, delta.attempt, delta.size


class _Payload(Assembly):
    """The chunks of one delta that have arrived so far, in memory or in a spill file."""

    def __init__(self, identity: tuple[int, int, int], size: int, file: SpillFile | None) -> None:
        super().__init__(size)
        self.identity = identity
        self.file = file

    def _store(self, message: Chunked) -> None:
        if self.file is None:
            super()._store(message)
            return
        self.file.write(message.chunk * CHUNK_BYTES, memoryview(message.payload))
        if len(self.missing) == 1:
            self._payload = bytes_of(self.file.map(torch.uint8))


class DeltaAssembler:
    """Assembles deltas from chunks.

    It holds at most one payload for each member and open round, and one last delta for each live name and fragment.
    Beyond a share of the memory budget, they are collected in files.
    """

    def __init__(self, model: GlobalModel) -> None:
        self._model = model
        self._assemblies: dict[tuple[Who, int], _Payload] = {}
        """Partly received deltas that a round has requested, by sender and fragment."""
        self._last: dict[tuple[str, int], _Payload] = {}
        """Partly received deltas of leaving learners, by name and fragment. Their uploads may overlap."""

    def take(self, delta: Delta, live: Collection[str]) -> Contribution | None:
        """Add a chunk, and return the decoded delta, or None while chunks are missing. Raises Malformed."""
        self._last = {key: each for key, each in self._last.items() if key[0] == delta.name or key[0] in live}
        payload = self._assemble(delta)
        return None if payload is None else self._decoded(delta, payload)

    def missing(self, delta: Delta) -> Collection[int]:
        """Return the chunks that an incomplete delta lacks. Raises Malformed if its size or codec is wrong."""
        self._check_size(delta)
        if delta.attempt == LAST_DELTA:
            known = self._last.get((delta.name, delta.fragment))
        else:
            known = self._assemblies.get((delta.who, delta.fragment))
        return known.missing if known is not None and known.identity == _identity(delta) else range(delta.chunks)

    def merged(self, closed: ClosedRound) -> None:
        """Drop the partly received deltas of a round that has been merged without them."""
        for key in [k for k in self._assemblies if k[1] == closed.round.fragment]:
            del self._assemblies[key]

    def _check_size(self, delta: Delta) -> None:
        fragment = self._model.plan.fragments[delta.fragment]
        codec = fragment.codec(self._model.settings.codec_up)
        most_bytes = CODECS[codec].most_bytes(fragment.length)
        if delta.size > most_bytes or delta.codec != codec:
            raise Malformed("size", f"{delta.size} bytes of {delta.codec}, expected {codec} of at most {most_bytes}")
        if len(delta.decay_shares) not in (0, len(fragment.spans)):
            raise Malformed("size", f"{len(delta.decay_shares)} shares of decay for {len(fragment.spans)} tensors")

    def _assemble(self, delta: Delta) -> memoryview | None:
        self._check_size(delta)
        if delta.attempt == LAST_DELTA:
            return self._add(self._last, (delta.name, delta.fragment), delta)
        return self._add(self._assemblies, (delta.who, delta.fragment), delta)

    def _add(self, payloads: dict[Key, _Payload], key: Key, delta: Delta) -> memoryview | None:
        """Add a chunk to `payloads[key]`, discarding any other delta there. Return the payload once it is complete."""
        identity = _identity(delta)
        try:
            if key not in payloads or payloads[key].identity != identity:
                payloads.pop(key, None)
                in_memory = sum(
                    each.size for each in (*self._last.values(), *self._assemblies.values()) if not each.file
                )
                file = spill.file_for_payload(delta.size, in_memory) if delta.chunks > 1 else None
                payloads[key] = _Payload(identity, delta.size, file)
            return payloads.pop(key).payload if payloads[key].add(delta) else None
        except OSError as error:  # the chunk stays missing, so it is sent again
            raise Malformed("disk", spill.describe_failure(error)) from error

    def _decoded(self, delta: Delta, payload: memoryview) -> Contribution:
        shares = delta.decay_shares
        gradient, length = self._model.decode(delta.fragment, delta.codec, payload, delta.base_version, shares)
        header = Contribution.announced(delta)
        return replace(header, outer_gradient=spill.keep_delta(gradient), norm=length, decay_shares=shares)
