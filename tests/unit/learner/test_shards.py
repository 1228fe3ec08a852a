"""The indices that a rank holds, compared with chunking a tensor step by step as torch does."""

from __future__ import annotations

from itertools import product

import pytest
import torch
from decoupled_diloco.common.tensors.fragments import Fragment, TensorSpan, TensorSpec
from decoupled_diloco.learner.model.shards import Cut, Shard, held_ranges, local_fragment, read_shard, write_shard
from torch import Tensor


def chunk(values: Tensor, chunks: int, index: int) -> Tensor:
    return [*values.chunk(chunks), *[values[:0]] * chunks][index]


@pytest.mark.parametrize("fused", [1, 2, 3])
@pytest.mark.parametrize(("dp", "tp"), [(1, 2), (2, 2), (4, 2), (2, 3)])
def test_fsdp_shards_what_tensor_parallelism_has_left(dp: int, tp: int, fused: int) -> None:
    for length, dp_rank, tp_rank in product((1, 5, 9, 24, 37), range(dp), range(tp)):
        whole = torch.arange(float(length))
        local = chunk(torch.cat([chunk(chunk(whole, fused, i), tp, tp_rank) for i in range(fused)]), dp, dp_rank)
        ranges = held_ranges(length, [Cut(dp, dp_rank, tp), Cut(tp, tp_rank, fused)])
        assert [index for pair in ranges for index in range(*pair)] == local.tolist()

        rows, shards = range(length // 3, length - length // 4), {"w": Shard((ranges,), is_source=True)}
        spec = TensorSpec(name="w", shape=(length,), dtype="float32")
        fragment = Fragment(0, (TensorSpan(tensor=spec, offset=0, rows=rows),), len(rows))
        part, written = read_shard(fragment, shards, whole[rows.start : rows.stop]), torch.zeros(len(rows))
        assert part.tolist() == [index for index in local.tolist() if index in rows]
        assert part.tolist() == [local[row] for row in local_fragment(fragment, shards).spans[0].rows or ()]
        write_shard(fragment, shards, part, written)
        assert written.tolist() == [index if index in local else 0 for index in rows]
