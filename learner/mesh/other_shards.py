"""Rank 0's access to the other ranks' shards.

Each rank holds only its own shards of the public model and of captures, and encodes and decodes them itself
(blocks.py). Rank 0's network thread splits and combines the payloads. A background thread on each other rank serves its
requests (shard_keeper.py), so no training thread is involved. Whole fragments pass through rank 0 only during a join,
for the hash of every 16th version and of the final model, or with a codec that cannot be split.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TypeAlias

import torch
from torch import Tensor

from ...common.errors import Malformed
from ...common.tensors.codec import Codec, payload_tensor
from ...common.tensors.flat_vectors import bytes_of, new_vector
from ...common.tensors.fragments import Fragment, Plan
from ...common.tensors.static_tensor_format import static_tensors
from ..model.local_model import LocalModel
from ..model.shards import Shards, flat, is_needed, local_fragment, read_shard, static_fragments, write_shard
from ..state.mailbox import Capture, PublicFragment
from .blocks import BlockIndices, ShardBlocks, combine, empty_shard
from .streams import Stream, broadcast

LocalModelOf: TypeAlias = Callable[[Plan], LocalModel]
"""Creates a rank's local model from its local plan. The model is read before training starts."""


class OtherShards:
    """Gathers, scatters, encodes and decodes fragments across the ranks. Only rank 0's network thread uses it."""

    def __init__(self, streams: Sequence[Stream], shards: Sequence[Shards]) -> None:
        """`shards` has every rank's shards, in rank order."""
        self._streams = streams
        self._own = shards[0]
        self._others = shards[1:]
        self._blocks: dict[int, tuple[ShardBlocks, list[BlockIndices]]] = {}
        """For each sharded fragment: this rank's blocks, and the indices of every rank's."""
        self.note_refusal: Callable[[str], None] = lambda _: None
        """Callback that records which rank is not responding, for a join's error message. '' clears it."""

    def begin(self, plan: Plan) -> None:
        """Send the other ranks the fragment count and dtypes, from which they derive the same split into fragments."""
        self._send_to_all("begin", plan.P, plan.layout.static_dtypes)

    def initial(self, fragment: Fragment, own: Tensor) -> Tensor:
        """Gather a fragment of the untrained local model. `own` is this rank's part."""
        self._send_to_all("initial", fragment.index)
        return self._gather(fragment, own)[0]

    def initial_static(self, fragment: Fragment, own: Tensor) -> Tensor:
        """Gather one static tensor of the local model, in its own dtype."""
        self._send_to_all("initial_static", fragment.index)
        return self._gather(fragment, own)[0]

    def held(self, fragment: Fragment, digest: str, own: Tensor) -> Tensor:
        """Gather all ranks' shards of the fragment's published version `digest`. `own` is this rank's shard."""
        self._send_to_all("held", fragment.index, digest)
        return self._gather(fragment, own)[0]

    def captured(self, fragment: Fragment, capture: Capture) -> tuple[Tensor, Tensor]:
        """Gather a fragment that all ranks copied for upload. Return its current weights and its delta's baseline."""
        request = capture.request
        self._send_to_all("captured", fragment.index, request.term, request.round_id, request.attempt)
        theta, anchor = self._gather(fragment, capture.theta, capture.anchor)
        return theta, anchor

    def own_part(self, fragment: Fragment) -> Fragment:
        return local_fragment(fragment, self._own)

    def is_sharded(self, fragment: Fragment) -> bool:
        return self.own_part(fragment) is not fragment

    def encode(self, fragment: Fragment, codec: Codec, capture: Capture) -> Tensor:
        """Return the payload of a sharded fragment's delta. Raises Malformed if any rank has a non-finite value."""
        own, indices = self._blocks_of(fragment)
        request = capture.request
        shares = capture.decay_shares  # all ranks use those of rank 0, which the syncer gets
        self._send_to_all("encode", fragment.index, codec.name, shares, request.term, request.round_id, request.attempt)
        parts = []
        errors = list[Malformed]()
        try:
            parts.append(own.encode(codec, capture.anchor, capture.theta, shares))
        except Malformed as error:
            errors.append(error)
        for stream, theirs in zip(self._in_turn(), indices[1:], strict=True):
            if (reply := stream.receive()) is not None:
                errors.append(Malformed(*reply))
                continue
            parts.append(part := empty_shard(codec, theirs))
            stream.receive_tensor(part.payload)
            stream.receive_tensor(part.values.view(-1))
        if errors:  # only now, so that no reply is left unread
            raise errors[0]
        return combine(codec, fragment.length, indices, parts)

    def apply_step(
        self,
        fragment: Fragment,
        codec: Codec,
        base: PublicFragment,
        digest: str,
        payload: memoryview,
        *,
        awaited: Sequence[str],
    ) -> Tensor:
        """Have every rank apply an update to its part of `base`, and return this rank's new part.

        The ranks keep the result under `digest`, and the versions in `awaited` as in `hold`.

        Raises:
            Malformed: Any rank finds the payload invalid.
        """
        whole = payload_tensor(payload)
        kept = [*awaited] if base.digest in awaited else [*awaited, base.digest]  # the update may yet be rejected
        command = ["apply_step", fragment.index, codec.name, base.digest, digest, kept]
        if self.is_sharded(fragment):
            own, indices = self._blocks_of(fragment)
            payloads = codec.select_blocks(whole, fragment.length, [each.held for each in indices])
            step = partial(own.apply_step, codec, base.vector, next(payloads))
            for stream, theirs in zip(self._in_turn(), payloads, strict=True):
                stream.send([*command, len(theirs)])
                stream.send_tensor(theirs)
        else:
            step = partial(codec.apply_step, base.vector, whole)
            self._send_to_all(*command, len(whole))
            broadcast(self._in_turn(), whole)
        try:
            vector = step()
        finally:
            replies = [stream.receive() for stream in self._in_turn()]
        if reply := next(filter(None, replies), None):
            raise Malformed(*reply)
        return vector

    def _blocks_of(self, fragment: Fragment) -> tuple[ShardBlocks, list[BlockIndices]]:
        if fragment.index not in self._blocks:
            self._send_to_all("blocks", fragment.index)
            own = ShardBlocks(fragment, self._own, is_rank_zero=True)
            indices = [own.indices]
            for stream in self._in_turn():
                indices.append(BlockIndices(*(new_vector(length, torch.int64) for length in stream.receive())))
                for vector in indices[-1]:
                    stream.receive_tensor(vector)
            self._blocks[fragment.index] = own, indices
        return self._blocks[fragment.index]

    def hold(self, fragment: Fragment, vector: Tensor, digest: str, awaited: Sequence[str]) -> Tensor:
        """Scatter a new version, wait until every rank holds its part, and return this rank's part.

        `awaited` has the digests of earlier versions that a rank may still have to adopt. Other versions may be
        dropped.
        """
        for stream, shards in zip(self._in_turn(), self._others, strict=True):
            stream.send(["hold", fragment.index, digest, *awaited])
            stream.send_tensor(read_shard(fragment, shards, vector))
        self._await_all()
        return read_shard(fragment, self._own, vector)

    def hold_static(self, plan: Plan, content: bytes) -> bytes:
        """Scatter the values of the static tensors. Returns this process's part."""
        self._send_to_all("hold_static")
        own = []
        values_of = static_tensors(plan.layout, content)
        for fragment, (_, values) in zip(static_fragments(plan.layout), values_of, strict=True):
            vector = values.view(-1)
            for stream, shards in zip(self._in_turn(), self._others, strict=True):
                stream.send_tensor(read_shard(fragment, shards, vector))
            own.append(bytes_of(read_shard(fragment, self._own, vector)))
        self._await_all()
        return b"".join(own)

    def close(self) -> None:
        """Close the streams, which releases the other ranks' background threads."""
        for stream in self._streams:
            stream.close()

    def _in_turn(self) -> Iterator[Stream]:
        """Yield each rank's stream, and record that rank as unresponsive while its stream is in use."""
        for rank, stream in enumerate(self._streams, 1):
            self.note_refusal(f"rank {rank} of this learner does not answer")
            yield stream
        self.note_refusal("")

    def _send_to_all(self, *command: object) -> None:
        for stream in self._in_turn():
            stream.send(command)

    def _await_all(self) -> None:
        for stream in self._in_turn():
            stream.receive()

    def _gather(self, fragment: Fragment, *own: Tensor) -> Sequence[Tensor]:
        """Gather the whole vectors, of which `own` are this rank's parts."""
        if not self.is_sharded(fragment):
            return own
        vectors = [new_vector(fragment.length, part.dtype).zero_() for part in own]
        for vector, part in zip(vectors, own, strict=True):
            write_shard(fragment, self._own, part, vector)
        for stream, shards in zip(self._in_turn(), self._others, strict=True):
            if is_needed(fragment, shards):
                part = new_vector(local_fragment(fragment, shards).length, vectors[0].dtype)
                for vector in vectors:
                    stream.receive_tensor(part)
                    write_shard(fragment, shards, part, vector)
        return vectors


class ShardedInitialModel:
    """Version 0, gathered fragment by fragment while all processes wait in join()."""

    def __init__(self, plan: Plan, own: LocalModel, others: OtherShards, shards: Shards) -> None:
        """`own` is this rank's part of the model."""
        self._plan = plan
        self._own = own
        self._others = others
        self._shards = shards

    def vector(self, fragment: Fragment) -> Tensor:
        return self._others.initial(fragment, self._own.vector(local_fragment(fragment, self._shards)))

    def static_bytes(self) -> bytes:
        tensors = zip(static_fragments(self._plan.layout), self._own.static_tensors(), strict=True)
        return b"".join(bytes_of(self._others.initial_static(fragment, flat(own))) for fragment, own in tensors)
