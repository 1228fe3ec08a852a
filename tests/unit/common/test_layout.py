"""The layout that a stranger states: what is not one is Malformed, and nothing else comes out of it."""

from __future__ import annotations

import zlib
from typing import Any

import msgpack
import pytest
from decoupled_diloco.common.errors import Malformed
from decoupled_diloco.common.net.frames import pack, unpack_layout
from decoupled_diloco.common.tensors.fragments import Layout
from facts import assert_mentions
from hypothesis import given
from hypothesis import strategies as st

GOOD: dict[str, Any] = {
    "name": "a",
    "shape": [2, 3],
    "dtype": "float32",
    "kind": "trainable",
    "merge": "rda",
    "tied": [],
    "digest": None,
}
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-1, 2**64 - 1) | st.floats() | st.text(max_size=5) | st.binary(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=8,
)


def layout_of(row: object) -> Layout:
    return unpack_layout(zlib.compress(pack(row)))


@given(place=st.sampled_from(list(GOOD)), value=VALUES)
def test_whatever_is_in_place_of_a_value_the_layout_is_whole_or_malformed(place: str, value: Any) -> None:
    row = GOOD | {place: value}
    try:
        layout = layout_of(row)
    except Malformed:
        return
    assert msgpack.unpackb(pack(layout.tensors)) == [row]
    assert len(layout.fingerprint) == 64


@given(VALUES)
def test_whatever_is_in_place_of_a_layout_is_malformed(rows: Any) -> None:
    with pytest.raises(Malformed):
        layout_of(rows)


def test_a_float32_model_that_differs_from_a_bfloat16_one_only_in_that_can_be_converted() -> None:
    rows = [GOOD | {"dtype": dtype} for dtype in ("bfloat16", "float32")]
    run, joiner = (layout_of(row) for row in rows)
    assert_mentions(run.difference(joiner), "a [2, 3] bfloat16", "a [2, 3] float32", ".to(torch.bfloat16)")
