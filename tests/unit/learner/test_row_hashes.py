"""Equal rows get equal hashes, different rows get different ones, and no batch causes an error."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from decoupled_diloco.learner.data.row_hashes import PENDING_BATCHES, RowHasher

TOKENS = torch.arange(24).view(4, 6)


def hashes(batch: object) -> list[int]:
    hasher = RowHasher()
    hasher.add(batch)
    return [int(each) for each in hasher.take()]


def test_hashes_are_the_same_on_every_machine() -> None:
    assert hashes((TOKENS[:1], torch.tensor([0.5]), ["text"])) == [765163575582012125]


def test_a_hash_depends_on_neither_the_batch_nor_the_type_of_the_array() -> None:
    assert hashes(TOKENS) == hashes(TOKENS[:1].int()) + hashes(TOKENS[1:].numpy().astype(np.uint16))
    assert hashes({"a": TOKENS, "b": -TOKENS, "scale": 2.0}) == hashes({"b": -TOKENS, "a": TOKENS})
    images = torch.rand(4, 3, 64, 64)
    assert hashes(images)[2:] == hashes(images[2:].contiguous(memory_format=torch.channels_last))


def test_padding_on_either_side_does_not_matter() -> None:
    def padded(left: int, right: int, token: int) -> dict[str, torch.Tensor]:
        columns = {"input_ids": (TOKENS, token), "labels": (TOKENS, -100), "attention_mask": (TOKENS * 0 + 1, 0)}
        return {key: torch.nn.functional.pad(x, (left, right), value=fill) for key, (x, fill) in columns.items()}

    assert hashes(padded(0, 0, 0)) == hashes(padded(3, 0, 7)) == hashes(padded(0, 70, 9))
    assert len(set(hashes(padded(3, 0, 7)))) == 4


@pytest.mark.parametrize(
    ("batch", "rows"),
    [
        ({"input_ids": torch.ones(50, 8).long(), "pixel_values": torch.rand(50, 3, 64, 64).bfloat16()}, 50),
        ([torch.ones(50, 8), {"label": torch.arange(50)}], 50),
        (torch.eye(2000, dtype=torch.int64), 2000),
        (torch.eye(1000, requires_grad=True), 1000),
        ((np.arange(2**16)[:, None] >> np.arange(16) & 1).astype(np.float64), 2**16),
        (["a", "b", {"prompt": [{"content": "a"}]}], 3),
        (np.array(["a", "b"]), 2),
        (torch.arange(9), 9),
        (torch.tensor(3), 1),
        (torch.tensor([5, 1, 5, 2]), 1),
        ({"input_ids": torch.ones(4, 8).long(), "patches": torch.rand(90, 8)}, 1),
    ],
)
def test_different_rows_have_different_hashes(batch: object, rows: int) -> None:
    found = hashes(batch)
    assert len(found) == len(set(found)) == rows


def test_rows_that_cannot_be_read_or_told_apart_are_not_counted() -> None:
    loop: list[Any] = [TOKENS]
    loop.append(loop)
    unreadable = [object(), (TOKENS, object()), TOKENS.to_sparse(), TOKENS.to("meta"), TOKENS * 1j, [2**70], loop]
    for batch in (*unreadable, None, {}, [], TOKENS[:0], torch.eye(2000)):
        assert hashes(batch) == []


def test_a_batch_may_be_overwritten_and_the_backlog_is_bounded() -> None:
    hasher = RowHasher()
    buffer = torch.zeros(1, 2)
    for _ in range(PENDING_BATCHES + 5):
        hasher.add(buffer.add_(1))
    assert len(set(hasher.take())) == PENDING_BATCHES
