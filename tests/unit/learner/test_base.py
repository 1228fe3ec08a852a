"""Which tensors form the base, how they are compared, and which weights count as loaded."""

from __future__ import annotations

import copy
from collections.abc import Callable
from itertools import product
from typing import Any

import pytest
import torch
from decoupled_diloco.common.errors import Malformed
from decoupled_diloco.common.net.frames import pack_layout, unpack_layout
from decoupled_diloco.common.schema import parse
from decoupled_diloco.common.tensors.digests import CHUNK_ELEMENTS, base_digest
from decoupled_diloco.common.tensors.fragments import Layout, TensorSpec
from decoupled_diloco.learner.checks.loaded_weights import LoadedWeights
from decoupled_diloco.learner.model.layout import inventory, layout_of
from torch import Tensor, nn

DTYPES = (torch.float32, torch.bfloat16, torch.float16)


def weights(seed: int = 0) -> Tensor:
    values = torch.randn(2 * CHUNK_ELEMENTS + 3, generator=torch.Generator().manual_seed(seed)) * 0.02
    values[:4] = torch.tensor([1e-6, -3e-8, -1e-12, 0.0])  # subnormal or zero in f16
    return values


def matches(one: Tensor, other: Tensor) -> list[bool]:
    """For each pair of dtypes in which two checkpoints may be loaded."""
    digests = ([base_digest(values.to(dtype)) for dtype in DTYPES] for values in (one, other))
    return [a.matches(b) for a, b in product(*digests)]


@pytest.mark.parametrize("stored", DTYPES)
def test_a_checkpoint_matches_itself_in_every_dtype_and_no_variant_in_any(stored: torch.dtype) -> None:
    values = weights()
    assert not torch.equal(values.half().bfloat16(), values.bfloat16()), "double rounding occurs"
    checkpoint = values.to(stored)
    assert all(matches(checkpoint, checkpoint))
    assert base_digest(checkpoint.bfloat16().float()).matches(base_digest(checkpoint.half().float()))
    for variant in (values + weights(1) * 1e-4, values * 1.02, values.roll(1)):
        assert not any(matches(checkpoint, variant.to(stored)))


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("index", [5, -1])
def test_one_bit_distinguishes_tensors_of_one_dtype(dtype: torch.dtype, index: int) -> None:
    changed = weights().to(dtype)
    changed.view(torch.uint8)[index * dtype.itemsize] ^= 1
    assert not base_digest(changed).matches(base_digest(weights().to(dtype)))


@pytest.mark.parametrize(
    "digest", [{}, {"exact": ""}, {"exact": "a" * 13}, {"exact": "a", "rms": float("nan")}, {"exact": "a", "bf16": 1}]
)
def test_an_invalid_digest_is_malformed(digest: dict[str, Any]) -> None:
    with pytest.raises(Malformed, match="digest"):
        parse({"name": "a", "shape": [2], "dtype": "float32", "kind": "base", "digest": digest}, TensorSpec, "layout")


def layout_with(*frozen: nn.Module) -> Layout:
    model = nn.Sequential(*frozen).requires_grad_(False).append(nn.Linear(2, 2))
    return unpack_layout(pack_layout(layout_of(model)))


def test_small_frozen_tensors_are_sent_unless_they_add_up() -> None:
    assert not layout_with(nn.Linear(64, 64)).base
    layout = layout_with(*(nn.Linear(64, 64) for _ in range(70)))
    assert [spec.name for spec in layout.base] == [f"{i}.weight" for i in range(70)]
    assert layout.static_bytes == 70 * 64 * 4


class Quantized(nn.Module):
    def __init__(self, dtype: torch.dtype, scale: float = 1.0, zero: int = 0) -> None:
        super().__init__()
        self.register_buffer("qweight", torch.ones(4, 4).to(dtype))
        self.register_buffer("scales", torch.full((4,), scale))
        self.zero = zero

    def get_extra_state(self) -> dict[str, Tensor]:
        return {"zero": torch.tensor(self.zero)}


@pytest.mark.parametrize("dtype", [torch.int32, torch.float8_e4m3fn])
def test_a_quantized_layer_is_compared_with_its_scales_and_extra_state(dtype: torch.dtype) -> None:
    layout = layout_with(Quantized(dtype))
    assert not layout.static
    assert layout.base_difference(layout_with(Quantized(dtype))) == ""
    assert layout.base_difference(layout_with(Quantized(dtype, scale=2.0))) == "0.scales"
    assert layout.base_difference(layout_with(Quantized(dtype, zero=1))) == "0.<quantization state>"


@pytest.mark.parametrize(
    "build",
    [
        lambda: nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8)),
        lambda: nn.Sequential(nn.Conv1d(8, 8, 1, bias=False), nn.BatchNorm1d(8)),
        lambda: nn.Sequential(nn.Linear(8, 8, bias=False), nn.RMSNorm(8)),
        lambda: nn.TransformerEncoderLayer(8, 2, 16),
    ],
    ids=["linear", "batch norm", "no biases", "transformer"],
)
def test_loaded_weights_are_told_from_random_ones(build: Callable[[], nn.Module]) -> None:
    def is_loaded(model: nn.Module) -> bool:
        return bool(LoadedWeights(model, inventory(model), in_mesh=False).id)

    trained, model = build(), build()
    assert not any(map(is_loaded, (model, copy.deepcopy(model), build().bfloat16())))
    (trained(torch.randn(2, 8, 8)) * torch.randn(2, 8, 8)).sum().backward()
    torch.optim.SGD(trained.parameters(), lr=1e-4).step()
    model.load_state_dict(trained.state_dict())
    assert is_loaded(model)


def test_the_new_head_of_a_pretrained_model_does_not_count_as_loaded() -> None:
    norm, head = nn.LayerNorm(8), nn.Linear(8, 4)
    model = nn.Sequential(norm, head)
    nn.init.normal_(norm.bias)
    head.reset_parameters()
    loaded = LoadedWeights(model, inventory(model), in_mesh=False)
    head.reset_parameters()
    assert loaded.first_replaced() is None
    nn.init.normal_(norm.bias)
    assert loaded.first_replaced() == "0.bias"


def test_a_new_norm_does_not_hide_loaded_weights() -> None:
    backbone = nn.Linear(8, 8)
    backbone.load_state_dict(nn.Linear(8, 8).state_dict())
    model = nn.Sequential(backbone, nn.BatchNorm1d(8))
    loaded = LoadedWeights(model, inventory(model), in_mesh=False)
    backbone.reset_parameters()
    assert loaded.first_replaced() == "0.bias"
