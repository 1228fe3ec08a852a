"""Lets each rank of a mesh encode and decode its own shards, with the same result as one process would get.

A codec works on blocks of ALIGN elements of the whole fragment. A shard need not begin or end at a block's boundary:

    blocks     |  0  |  1  |  2  |  3  |
    ranks      |   rank 0     |  rank 1 |

Decoding is elementwise, so both ranks decode block 2, and each keeps its elements. Encoding needs the largest magnitude
of a whole block, so both send their values of block 2 to rank 0. Usual layouts share at most two blocks per tensor and
rank.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from ...common.tensors.codec import Codec
from ...common.tensors.flat_vectors import cast_through, decayed, holes, new_vector, views
from ...common.tensors.fragments import ALIGN, Fragment
from ..model.shards import Shards, local_fragment


class BlockIndices(NamedTuple):
    """Which of a fragment's codec blocks (ALIGN elements each) one rank holds and encodes: ascending int64 indices."""

    held: Tensor
    """Indices of the fragment's codec blocks of which this rank holds at least one element."""
    exclusive: Tensor
    """The blocks that this rank holds entirely and encodes itself. Replicas encode none."""
    shared: Tensor
    """The blocks that are split between ranks. This rank sends its values of them to rank 0, which encodes them."""


class EncodedShard(NamedTuple):
    """One rank's part of a delta, as sent to rank 0: encoded blocks, and raw values of blocks that span ranks."""

    payload: Tensor
    """The encoded delta of the blocks that this rank holds entirely: 1-D uint8."""
    values: Tensor
    """Starting and current weights of the blocks that span ranks, 0 for other ranks' elements: f32 [2, n, ALIGN]."""


class ShardBlocks:
    """Encodes and decodes one rank's part of a fragment that has sharded tensors."""

    def __init__(self, fragment: Fragment, shards: Shards, *, is_rank_zero: bool) -> None:
        self._local = local_fragment(fragment, shards)
        is_held = torch.zeros(fragment.length, dtype=torch.bool, device="cpu")
        is_source = torch.zeros(fragment.length // ALIGN, dtype=torch.bool, device="cpu")
        for span, view in zip(fragment.spans, views(fragment, is_held), strict=True):
            shard = shards.get(span.tensor.name)
            for in_whole, _ in [((), ())] if shard is None else shard.blocks(span.rows):
                view[in_whole] = True
            is_source[span.offset // ALIGN : -(-span.stop // ALIGN)] = shard.is_source if shard else is_rank_zero
        rows = is_held.view(-1, ALIGN).numpy()
        held = torch.from_numpy(np.flatnonzero(rows.any(1)))
        has_gaps = self._local.length < len(held) * ALIGN
        self._mask = np.packbits(rows[held.numpy()]) if has_gaps else None
        """Marks this rank's elements in the held blocks, one bit each. None if they fill those blocks."""
        for hole in holes(fragment, is_held):
            hole.fill_(True)  # padding belongs to the rank that holds the rest of its block
        is_complete = torch.from_numpy(rows.all(1))[held]
        is_source = is_source[held]
        self._is_exclusive = is_source & is_complete
        self._is_shared = is_source & ~is_complete
        self.indices = BlockIndices(held, held[self._is_exclusive], held[self._is_shared])

    def encode(self, codec: Codec, anchor: Tensor, theta: Tensor, decay_shares: Sequence[float]) -> EncodedShard:
        """Encode this rank's part of a delta, given its local vectors. Raises Malformed if a value is non-finite."""
        anchor = decayed(self._local, cast_through(self._local, anchor), decay_shares)
        vectors = [self._padded(anchor), self._padded(theta[: self._local.length])]
        values = torch.stack([vector.view(-1, ALIGN)[self._is_shared] for vector in vectors])
        if len(self.indices.exclusive) < len(self.indices.held):
            vectors = [self._exclusive_blocks(vector) for vector in vectors]
        return EncodedShard(codec.encode_delta(*vectors), values)

    def apply_step(self, codec: Codec, public: Tensor, payload: Tensor) -> Tensor:
        """Apply this rank's blocks of an update to its shard `public`, and return the new shard. Raises Malformed."""
        stepped = codec.apply_step(self._padded(public), payload)
        if self._mask is None:
            return stepped
        return new_vector(len(public)).copy_(torch.from_numpy(stepped.numpy()[np.unpackbits(self._mask).view(bool)]))

    def _exclusive_blocks(self, padded: Tensor) -> Tensor:
        """Copy the blocks that this rank encodes alone into a vector from the memory pool."""
        positions = self._is_exclusive.nonzero().view(-1)
        blocks = new_vector(len(positions) * ALIGN)
        torch.index_select(padded.view(-1, ALIGN), 0, positions, out=blocks.view(-1, ALIGN))
        return blocks

    def _padded(self, vector: Tensor) -> Tensor:
        """Expand this rank's `vector` to whole codec blocks, with zeros for the elements that it does not hold."""
        if self._mask is None:
            return vector
        padded = new_vector(len(self.indices.held) * ALIGN).zero_()
        padded.numpy()[np.unpackbits(self._mask).view(bool)] = vector.numpy()
        return padded


def empty_shard(codec: Codec, indices: BlockIndices) -> EncodedShard:
    """Allocate buffers to receive the part of a delta that a rank with these blocks sends."""
    payload = new_vector(codec.most_bytes(len(indices.exclusive) * ALIGN), torch.uint8)
    return EncodedShard(payload, torch.empty(2, len(indices.shared), ALIGN, dtype=torch.float32, device="cpu"))


def combine(codec: Codec, length: int, indices: Sequence[BlockIndices], parts: Sequence[EncodedShard]) -> Tensor:
    """Return the payload of a fragment of `length` elements, given each rank's blocks and its part of the delta.

    Raises:
        Malformed: A value in a shared block is non-finite.
    """
    shared = torch.unique(torch.cat([each.shared for each in indices]))
    values = torch.zeros(2, len(shared), ALIGN, dtype=torch.int32, device="cpu")
    for own, part in zip(indices, parts, strict=True):  # adding the bits preserves -0.0
        values.index_add_(1, torch.searchsorted(shared, own.shared), part.values.view(torch.int32))
    of_shared = codec.encode_delta(*values.view(torch.float32).flatten(1))
    pieces = [(own.exclusive, part.payload) for own, part in zip(indices, parts, strict=True)]
    return codec.merge_blocks([*pieces, (shared, of_shared)], length)
