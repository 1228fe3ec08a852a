"""A merge lengthens the learners' updates, but not their weight decay."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
import torch
from decoupled_diloco.common.config import RunSettings
from decoupled_diloco.common.net.messages import DeltaRequest
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.common.tensors.fragments import Layout, MergeKind, TensorSpec
from decoupled_diloco.learner.protocol.outbox import encode_answer
from decoupled_diloco.learner.state.counters import Counts
from decoupled_diloco.learner.state.identity import Identity
from decoupled_diloco.learner.state.mailbox import Capture
from decoupled_diloco.syncer.model.global_model import GlobalModel, MergeResult
from decoupled_diloco.syncer.protocol.deltas import DeltaAssembler
from decoupled_diloco.syncer.rounds.types import Contribution
from torch import Tensor

WIDTH = 64
SHARES = (0.02, 0.03, 0.01, 0.02)
TOKENS = (1.0, 2.0, 1.0, 4.0)
MEAN_SHARE = 0.17 / 8
NO_DECAY = (0.0,) * 4


def noise(seed: int, scale: float = 1.0) -> Tensor:
    return scale * torch.randn(WIDTH * WIDTH, generator=torch.Generator().manual_seed(seed))


WEIGHTS = noise(0)
STIFF = torch.outer(noise(5)[:WIDTH], noise(6)[:WIDTH]).flatten()
UPDATES = [noise(seed, 0.04) + 0.02 * STIFF for seed in range(1, 5)]


def model_of(method: MergeKind = "hidden", codec: str = "f32", **changes: Any) -> GlobalModel:
    spec = TensorSpec(name="weight", shape=(WIDTH, WIDTH), dtype="float32", merge=method)
    settings = RunSettings(**{"codec_up": codec, "codec_down": "f32", **changes})
    return GlobalModel.from_version_zero(balanced_plan(Layout((spec,)), 1), settings, [WEIGHTS], b"")


def uploaded(model: GlobalModel, theta: Tensor, share: float) -> Contribution:
    """Encode the weights `theta` as a learner that claims this share of decay does, and decode them as the syncer."""
    me = Identity(run="run", name="me", incarnation=1, layout=model.plan.layout)
    request = DeltaRequest(run="run", term=1, round_id=0, t=0, fragment=0, version=0, attempt=1)
    capture = Capture(request, 0, WEIGHTS, theta, Counts(), Counts(1, 1), (), (share,) if share else ())
    (message,) = encode_answer(me, model.plan.fragments[0], model.settings.codec_up, capture)
    contribution = DeltaAssembler(model).take(message, live=())
    assert contribution is not None
    return contribution


def merged(
    model: GlobalModel,
    shares: Sequence[float],
    claims: Sequence[float] = (),
    updates: Sequence[Tensor] = UPDATES,
    **options: Any,
) -> MergeResult:
    """Merge one delta per share of true decay. The learners report these shares, unless other `claims` are given."""
    thetas = [(1 - share) * WEIGHTS - update for share, update in zip(shares, updates, strict=False)]
    deltas = [uploaded(model, theta, claim) for theta, claim in zip(thetas, claims or shares, strict=True)]
    weights = options.pop("weights", TOKENS[: len(deltas)])
    decays = [delta.decay_shares for delta in deltas]
    return model.merge(0, [delta.outer_gradient for delta in deltas], weights, decays=decays, **options)


def step(model: GlobalModel, shares: Sequence[float], **options: Any) -> Tensor:
    return WEIGHTS - merged(model, shares, **options).public


def share_in(vector: Tensor) -> float:
    """Return the component of `vector` along the weights."""
    return float(vector @ WEIGHTS / (WEIGHTS @ WEIGHTS))


@pytest.mark.parametrize("codec", list(CODECS))
@pytest.mark.parametrize("method", ["hidden", "rda", "lora", "mean"])
def test_a_merge_is_that_of_the_updates_plus_the_mean_decay(method: MergeKind, codec: str) -> None:
    model = model_of(method, codec)
    decay = step(model, SHARES) - step(model, NO_DECAY)
    assert float((decay - MEAN_SHARE * WEIGHTS).norm()) < 0.01 * MEAN_SHARE * float(WEIGHTS.norm())


def test_decay_that_is_not_reported_is_lengthened() -> None:
    assert share_in(step(model_of(), SHARES, claims=NO_DECAY) - step(model_of(), NO_DECAY)) > 2 * MEAN_SHARE


@pytest.mark.parametrize("codec", ["f32", "int4"])
def test_weights_with_zero_gradients_only_decay_even_in_a_block_with_large_updates(codec: str) -> None:
    is_dead = torch.arange(len(WEIGHTS)) % 16 == 0
    updates = [(10 * update).masked_fill(is_dead, 0.0) for update in UPDATES]
    actual = step(model_of(codec=codec), SHARES, updates=updates)
    torch.testing.assert_close(actual[is_dead], MEAN_SHARE * WEIGHTS[is_dead], rtol=0, atol=1e-5)


def test_the_decay_is_clipped_weighted_and_scaled_like_the_rest_of_its_delta() -> None:
    options: dict[str, Any] = {"weights": (1.0, 0.0, 1.0, 2.0), "clips": (1.0, 1.0, 1.0, 0.25), "scale": 1.2}
    decay = step(model_of(), SHARES, **options) - step(model_of(), NO_DECAY, **options)
    assert share_in(decay) == pytest.approx(1.2 * (0.02 + 0.01 + 2 * 0.25 * 0.02) / 4, rel=1e-3)


def test_a_delta_without_shares_is_merged_with_those_that_have_some() -> None:
    decay = step(model_of(), (0.0, 0.03)) - step(model_of(), (0.0, 0.0))
    assert share_in(decay) == pytest.approx(0.02, rel=1e-3)


@pytest.mark.parametrize("codec", ["f32", "int4"])
@pytest.mark.parametrize("size", [0.0, 1.0], ids=["no update", "an update"])
def test_a_share_that_its_delta_is_too_short_for_is_dropped(codec: str, size: float) -> None:
    model = model_of(codec=codec)
    updates = [size * update for update in UPDATES]
    actual = step(model, NO_DECAY, claims=(0.99, 0.1, 0.5, 0.06), updates=updates)
    assert torch.equal(actual, step(model, NO_DECAY, updates=updates))


def test_the_norm_for_clipping_includes_the_decay_of_the_current_weights() -> None:
    model = model_of(codec="int4")
    nothing = CODECS["int4"].encode_delta(WEIGHTS, WEIGHTS).numpy().data
    assert model.decode(0, "int4", nothing, 0, [0.5])[1] == pytest.approx(0.5 * float(WEIGHTS.norm()))
    model.commit(merged(model, [0.5]))
    assert model.decode(0, "int4", nothing, 1, [0.5])[1] == pytest.approx(0.5 * float(model.public[0].norm()))


def test_a_lone_learner_is_reproduced_bit_for_bit() -> None:
    assert torch.equal(merged(model_of(), [0.02]).public, 0.98 * WEIGHTS - UPDATES[0])


def test_the_log_restores_a_merge_without_its_shares() -> None:
    model = model_of(codec="int4", codec_down="int4")
    restored = model.replayed(0, "int4", merged(model, SHARES).payload)
    assert torch.equal(restored.public, merged(model, SHARES).public)
    assert share_in(merged(model, NO_DECAY).public - restored.public) == pytest.approx(MEAN_SHARE, rel=0.05)
