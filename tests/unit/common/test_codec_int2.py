"""The int2 codec: its format, and the properties that RDA and error feedback rely on."""

from __future__ import annotations

import numpy as np
import pytest
import reference
import torch
from codec_values import carried, noise, wild_blocks
from decoupled_diloco.common.errors import Malformed
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.common.tensors.fragments import ALIGN
from hypothesis import given, settings
from searching import examples
from torch import Tensor

INT2 = CODECS["int2"]


def documented(payload: bytes, blocks: int) -> list[float]:
    """Decode a payload as docs/protocol.md describes it."""
    scales = reference.floats_of_bf16(np.frombuffer(payload[: 2 * blocks], dtype="<u2"))
    bits = (payload[2 * blocks + i // ALIGN * 32 + i % 32] >> i % ALIGN // 32 * 2 & 3 for i in range(blocks * ALIGN))
    return [(code - 4 if code > 1 else code) * scales[i // ALIGN] for i, code in enumerate(bits)]


@given(values=wild_blocks())
@settings(max_examples=examples(150))
def test_each_block_keeps_its_norm_and_zeros_and_its_error_is_smaller_than_itself(values: Tensor) -> None:
    payload, delta = carried("int2", values)
    assert len(payload) == len(values) // ALIGN * 34
    assert delta.tolist() == documented(payload, len(values) // ALIGN)
    assert not delta[values == 0].any()
    for sent, received in zip(values.double().view(-1, ALIGN), delta.double().view(-1, ALIGN), strict=True):
        if sent.abs().max() > 128 * 2.0**-100:
            assert received.norm() == pytest.approx(float(sent.norm()), rel=0.02, abs=0)
            assert (received - sent).norm() < 0.85 * sent.norm()


@pytest.mark.parametrize(("power", "most"), [(1, 0.16), (3, 0.25)], ids=["normal", "heavy tails"])
def test_the_squared_error_is_a_small_share_of_the_energy(power: int, most: float) -> None:
    values = torch.randn(300 * ALIGN, generator=torch.Generator().manual_seed(0)) ** power
    assert (carried("int2", values)[1] - values).square().sum() < most * values.square().sum()


@pytest.mark.parametrize("value", [float("nan"), float("inf"), -3e38])
def test_a_value_that_cannot_be_encoded_is_rejected(value: float) -> None:
    values = noise(2 * ALIGN)
    values[200] = value
    with pytest.raises(Malformed, match="nonfinite"):
        carried("int2", values)


@pytest.mark.parametrize("scale", [0x7FC0, 0xFF80, 0xFB80, 0x0001], ids=["NaN", "-inf", "too large", "too small"])
def test_an_invalid_scale_or_size_is_rejected(scale: int) -> None:
    values = noise(2 * ALIGN)
    payload, _ = carried("int2", values)
    with pytest.raises(Malformed, match="scale"):
        INT2.decode_delta(values, payload[:2] + scale.to_bytes(2, "little") + payload[4:])
    with pytest.raises(Malformed, match="size"):
        INT2.decode_delta(values, payload[:-1])
