"""A merge lengthens the learners' updates, but not the weight decay in their deltas."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
import torch
from decoupled_diloco.common.config import RunSettings, preset
from decoupled_diloco.common.tensors import kernels
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.common.tensors.fragments import Layout, MergeKind, TensorSpec
from decoupled_diloco.syncer.model.global_model import GlobalModel, MergeResult
from torch import Tensor

WIDTH = 64
SHARES = (0.02, 0.03, 0.01, 0.02)
TOKENS = (1.0, 2.0, 1.0, 4.0)
MEAN_SHARE = 0.17 / 8


def noise(seed: int, scale: float = 1.0) -> Tensor:
    return scale * torch.randn(WIDTH * WIDTH, generator=torch.Generator().manual_seed(seed))


WEIGHTS = noise(0)
STIFF = torch.outer(noise(5)[:WIDTH], noise(6)[:WIDTH]).flatten()
UPDATES = [noise(seed, 0.04) + 0.02 * STIFF for seed in range(1, 5)]
DELTAS = [update + share * WEIGHTS for update, share in zip(UPDATES, SHARES, strict=True)]


def model_of(method: MergeKind = "hidden", **changes: Any) -> GlobalModel:
    spec = TensorSpec(name="weight", shape=(WIDTH, WIDTH), dtype="float32", merge=method)
    settings = RunSettings(**{"codec_up": "f32", "codec_down": "f32", **changes})
    return GlobalModel.from_version_zero(balanced_plan(Layout((spec,)), 1), settings, [WEIGHTS], b"")


def merged(model: GlobalModel, deltas: Sequence[Tensor], shares: Sequence[float] = (), **options: Any) -> MergeResult:
    if model.settings.codec_up == "int4":
        deltas = [CODECS["int4"].encode_delta(delta, torch.zeros_like(delta)) for delta in deltas]
    weights = options.pop("weights", TOKENS[: len(deltas)])
    return model.merge(0, deltas, weights, decay_shares=[(share,) if share else () for share in shares], **options)


def step(model: GlobalModel, deltas: Sequence[Tensor], shares: Sequence[float] = (), **options: Any) -> Tensor:
    return WEIGHTS - merged(model, deltas, shares, **options).public


def share_in(vector: Tensor) -> float:
    """Return the component of `vector` along the weights."""
    return float(vector @ WEIGHTS / (WEIGHTS @ WEIGHTS))


@pytest.mark.parametrize("method", ["hidden", "rda", "lora", "mean"])
def test_a_merge_is_that_of_the_updates_plus_the_mean_decay(method: MergeKind) -> None:
    expected = step(model_of(method), UPDATES) + MEAN_SHARE * WEIGHTS
    torch.testing.assert_close(step(model_of(method), DELTAS, SHARES), expected, rtol=0, atol=1e-5)


def test_int4_deltas_are_decayed_as_asked_only_if_they_report_their_shares() -> None:
    model = model_of(codec_up="int4")
    without_decay = step(model, UPDATES)
    assert share_in(step(model, DELTAS, SHARES) - without_decay) == pytest.approx(MEAN_SHARE, rel=0.05)
    assert share_in(step(model, DELTAS) - without_decay) > 2 * MEAN_SHARE


def test_the_result_has_the_same_bits_with_and_without_the_kernels(monkeypatch: pytest.MonkeyPatch) -> None:
    kernels.load_kernels(kernels.FROM_PARAMETERS)
    with_kernels = merged(model_of(codec_up="int4"), DELTAS, SHARES)
    monkeypatch.setattr(kernels, "int4", None)
    assert merged(model_of(codec_up="int4"), DELTAS, SHARES).digest == with_kernels.digest


def test_the_decay_is_clipped_weighted_and_scaled_like_the_rest_of_its_delta() -> None:
    options: dict[str, Any] = {"weights": (1.0, 0.0, 1.0, 2.0), "clips": (1.0, 1.0, 1.0, 0.25), "scale": 1.2}
    mean_share = 1.2 * (0.02 + 0.01 + 2 * 0.25 * 0.02) / 4
    expected = step(model_of(), UPDATES, **options) + mean_share * WEIGHTS
    torch.testing.assert_close(step(model_of(), DELTAS, SHARES, **options), expected, rtol=0, atol=1e-5)


def test_a_delta_without_shares_is_merged_with_those_that_have_some() -> None:
    expected = step(model_of(), UPDATES[:2]) + 0.02 / 3 * WEIGHTS
    actual = step(model_of(), [DELTAS[0], UPDATES[1]], (0.02, 0.0))
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-5)


@pytest.mark.parametrize("codec", ["f32", "int4"])
def test_a_tensor_with_zero_gradients_only_decays(codec: str) -> None:
    actual = step(model_of(codec_up=codec), [share * WEIGHTS for share in SHARES], SHARES)
    assert float((actual - MEAN_SHARE * WEIGHTS).norm()) < 0.1 * MEAN_SHARE * float(WEIGHTS.norm())


@pytest.mark.parametrize("codec", ["f32", "int4"])
def test_learners_with_zero_gradients_do_not_turn_the_update_of_another(codec: str) -> None:
    model = model_of("rda", codec_up=codec)
    # As after a rebase, the deltas were measured from slightly different weights than the syncer's.
    deltas = [DELTAS[0], *(share * (WEIGHTS + noise(7, 0.05)) for share in SHARES[1:])]
    update = step(model, deltas, SHARES) - MEAN_SHARE * WEIGHTS
    assert torch.cosine_similarity(update, UPDATES[0], dim=0) > 0.98
    assert float(update.norm()) == pytest.approx(float(UPDATES[0].norm()) / sum(TOKENS), rel=0.03)


@pytest.mark.parametrize("codec", ["f32", "int4"])
@pytest.mark.parametrize("size", [0.0, 1.0], ids=["no update", "an update"])
def test_a_share_that_its_delta_is_too_short_for_is_ignored(codec: str, size: float) -> None:
    model = model_of(codec_up=codec)
    deltas = [size * update for update in UPDATES]
    assert torch.equal(step(model, deltas, (1.0, 0.1, 0.5, 0.06)), step(model, deltas))


def test_the_largest_accepted_false_share_changes_a_merge_by_less_than_its_length() -> None:
    honest = step(model_of(), UPDATES)
    changes = [step(model_of(), UPDATES, (0.0, 0.0, 0.0, percent / 100)) - honest for percent in range(1, 10)]
    assert 0 < max(float(change.norm()) for change in changes) < float(honest.norm())


def test_a_single_delta_is_applied_exactly() -> None:
    assert merged(model_of(), DELTAS[:1], SHARES[:1]).digest == merged(model_of(), DELTAS[:1]).digest


@pytest.mark.parametrize("name", ["paper", "streaming", "diloco"])
def test_the_presets_ignore_the_shares(name: Any) -> None:
    model = model_of(**preset(name, 4))
    assert merged(model, DELTAS, SHARES).digest == merged(model, DELTAS).digest


def test_the_log_restores_a_merge_without_its_shares() -> None:
    model = model_of(codec_up="int4", codec_down="int4")
    result = merged(model, DELTAS, SHARES)
    restored = model.replayed(0, "int4", result.payload)
    assert torch.equal(restored.public, result.public)
    assert not torch.equal(restored.public, merged(model, DELTAS).public)
