"""Flattening, and its place in a merge."""

from __future__ import annotations

import math
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import torch
from decoupled_diloco.common.config import RunSettings, preset
from decoupled_diloco.common.errors import MergeFailed
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.common.tensors.fragments import Layout, MergeKind, Plan, TensorSpec
from decoupled_diloco.syncer.model.flatten import RIDGE, Samples, flatten_update, gain_for
from decoupled_diloco.syncer.model.global_model import GlobalModel
from torch import Tensor


def plan_of(shape: tuple[int, ...], merge: MergeKind) -> Plan:
    return balanced_plan(Layout((TensorSpec(name="weight", shape=shape, dtype="float32", merge=merge),)), 1)


def flattened(update: Tensor, merge: MergeKind = "hidden", **options: Any) -> Tensor:
    delta = update.flatten().clone()
    flatten_update(plan_of(tuple(update.shape), merge).fragments[0], delta, 2.0, **options)
    return delta.view(update.shape)


def with_spectrum(rows: int, columns: int, seed: int = 0) -> tuple[Tensor, Tensor]:
    """Return a matrix with singular values from 0.3 to 10, and the result of flattening it with gain 2."""
    noise = torch.randn(rows, columns, generator=torch.Generator().manual_seed(seed))
    left, _, right = torch.linalg.svd(noise, full_matrices=False)
    values = torch.linspace(1, 0.3, min(rows, columns))
    values[0] = 10
    return left * values @ right, left * values.clamp_min(2 * float(values.square().mean().sqrt())) @ right


def distance(ours: Tensor, expected: Tensor) -> float:
    return float((ours - expected).double().norm() / expected.double().norm())


@pytest.mark.parametrize("shape", [(32, 32), (32, 96), (96, 32)])
@pytest.mark.parametrize("scale", [1e-30, 1, 1e30])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_small_singular_values_are_raised_and_large_ones_kept(
    shape: tuple[int, int], scale: float, dtype: torch.dtype
) -> None:
    update, expected = with_spectrum(*shape)
    assert distance(flattened((update * scale).to(dtype)), expected * scale) < 0.01


def test_a_convolution_is_one_matrix_and_each_expert_is_its_own() -> None:
    update, expected = with_spectrum(32, 16 * 9)
    assert distance(flattened(update.view(32, 16, 3, 3)), expected.view(32, 16, 3, 3)) < 0.01
    experts = flattened(torch.stack([update, update * 1e-6, update * 0]), "experts")
    assert max(distance(experts[0], expected), distance(experts[1], expected * 1e-6)) < 0.01
    assert not experts[2].any()


@pytest.mark.parametrize("shape", [(32, 32), (32, 256), (128, 64), (200, 1600)])
@pytest.mark.parametrize("steps", [1, 24])
def test_a_sum_of_orthogonal_steps_as_from_muon_is_kept(shape: tuple[int, int], steps: int) -> None:
    gradients = torch.stack([with_spectrum(*shape, seed)[0] for seed in range(steps)])
    left, _, right = torch.linalg.svd(gradients, full_matrices=False)
    update = (left @ right).sum(0)
    assert torch.equal(flattened(update), update)


def test_other_tensors_are_not_flattened() -> None:
    update, _ = with_spectrum(32, 32)
    assert torch.equal(flattened(update, "rda"), update)
    assert torch.equal(flattened(update, "mean"), update)
    assert distance(flattened(update, "lora"), 1.35 * update) < 0.01


@pytest.mark.parametrize("shape", [(65, 200), (400, 640), (640, 400)])
@pytest.mark.parametrize("scale", [1e-30, 1, 1e30])
def test_a_wide_matrix_is_flattened_nearly_as_by_a_full_decomposition(shape: tuple[int, int], scale: float) -> None:
    left, _, right = torch.linalg.svd(with_spectrum(*shape, seed=1)[0], full_matrices=False)
    values = torch.ones(min(shape))
    values[:8] = torch.tensor([200, 150, 100, 80, 60, 50, 20, 10])  # the last ones are below the level
    factors = (2 / (values.square() / values.square().mean() + RIDGE).sqrt()).clamp_min(1)
    assert distance(flattened(scale * left * values @ right), scale * left * (values * factors) @ right) < 0.02


@pytest.mark.parametrize("rank", [64, 65, 100])
def test_stiff_directions_beyond_the_leading_ones_are_not_amplified(rank: int) -> None:
    left, _, right = torch.linalg.svd(with_spectrum(512, 512)[0])
    update = left[:, :rank] @ right[:rank]
    assert distance(flattened(update), update) < 1e-3


def test_an_update_with_few_nonzero_rows_is_kept() -> None:
    generator = torch.Generator().manual_seed(0)
    for _ in range(200):
        update = torch.zeros(256, 256)
        update[torch.randperm(256, generator=generator)[:13]] = torch.randn(13, 256, generator=generator)
        assert distance(flattened(update), update) < 1e-3


def test_the_result_has_the_same_bits_on_any_number_of_threads() -> None:
    torch.set_num_threads(1)  # as the syncer does; earlier tests may have left new threads with another number
    experts = torch.stack([with_spectrum(260, 640, seed)[0] for seed in range(4)])
    alone = flattened(experts, "experts")
    assert distance(experts, alone) > 0.3
    with ThreadPoolExecutor(3) as pool:
        assert torch.equal(flattened(experts, "experts", pool=pool), alone)


@pytest.mark.parametrize(
    "update", [torch.ones(64, 64), torch.arange(64.0).outer(torch.arange(128.0).sin()), torch.eye(1, 4096).view(64, 64)]
)
@pytest.mark.parametrize("copies", [1, 8])
def test_an_update_of_rank_one_is_kept(update: Tensor, copies: int) -> None:
    update = update.tile(copies, copies)
    assert distance(flattened(update), update) < 1e-3


def test_the_gain_grows_with_the_effective_number_of_learners_and_falls_for_long_deltas() -> None:
    gains = [gain_for([3.0] * count, 24, 2.2) for count in (2, 4, 8, 1000)]
    assert gains == pytest.approx([1.67, 2.2, 2.9, 2.9], abs=0.01)
    assert gain_for([1, 1, 1e-9, 1e-9], 24, 2.2) == pytest.approx(gains[0])
    assert [gain_for([1] * 4, steps, 2.2) for steps in (1, 96, 384)] == pytest.approx([2.2, 2.2, 1.1])


def samples_of(update: Tensor, merge: MergeKind = "hidden") -> Samples:
    return flatten_update(plan_of(tuple(update.shape), merge).fragments[0], update.flatten().clone(), 2.0)


def correlated_with(update: Tensor, correlation: float) -> Tensor:
    """Return a matrix whose cosine with `update` is `correlation`."""
    along = update / float(update.norm())
    across = torch.randn(update.shape, generator=torch.Generator().manual_seed(9))
    across -= (across * along).sum() * along
    return correlation * along + math.sqrt(1 - correlation**2) * across / float(across.norm())


@pytest.mark.parametrize(("shape", "tolerance"), [((32, 96), 1e-4), ((96, 32), 1e-4), ((128, 512), 0.05)])
@pytest.mark.parametrize(("correlation", "growth"), [(-1, 1), (0, 1), (0.2, 1.25), (1 / 3, 1.5)])
@pytest.mark.parametrize("scale", [1e-30, 1, 1e30])
def test_the_correlation_with_the_previous_update_limits_the_length_but_not_the_shape(
    shape: tuple[int, int], tolerance: float, correlation: float, growth: float, scale: float
) -> None:
    update, _ = with_spectrum(*shape)
    unlimited = flattened(update)
    expected = growth * update.norm() * unlimited / unlimited.norm()
    previous = samples_of(scale * correlated_with(update, correlation))
    assert distance(flattened(scale * update, previous=previous), scale * expected) < tolerance


def test_each_expert_has_its_own_length_limit() -> None:
    update, _ = with_spectrum(32, 32)
    previous = samples_of(torch.stack([update, -update, 0 * update]), "experts")
    steady, turned, woken = flattened(torch.stack([update] * 3), "experts", previous=previous)
    assert torch.equal(steady, flattened(update))
    assert [float(turned.norm()), float(woken.norm())] == pytest.approx([float(update.norm())] * 2, rel=1e-4)


def test_a_merge_is_compared_with_the_last_committed_merge_of_several_deltas() -> None:
    update, expected = with_spectrum(32, 32)
    settings = RunSettings(codec_down="f32", flatten_gain=2.0)
    model = GlobalModel.from_version_zero(plan_of((32, 32), "hidden"), settings, [torch.zeros(1024)], b"")

    def growth(delta: Tensor, learners: int = 4, *, commits: bool = True) -> float:
        merged = model.merge(0, [delta.flatten()] * learners, [1.0] * learners)
        step = merged.public - model.public[0]
        if commits:
            model.commit(merged)
        return float(step.norm() / delta.norm())

    full = float(expected.norm() / update.norm())
    growths = [growth(update), growth(-update, commits=False), growth(-update, 1), growth(-update), growth(-update)]
    assert growths == pytest.approx([full, 1, 1, 1, full], rel=0.01)


def step_of(deltas: list[Tensor], clips: tuple[float, ...] = (), **changes: Any) -> Tensor:
    """Merge equally weighted deltas into a hidden matrix of zeros, and return the step."""
    settings = RunSettings(**{"codec_down": "f32", "flatten_gain": 2.0, **changes})
    model = GlobalModel.from_version_zero(plan_of((32, 32), "hidden"), settings, [torch.zeros(1024)], b"")
    return -model.merge(0, [each.flatten() for each in deltas], [1.0] * len(deltas), clips=clips).public.view(32, 32)


def test_a_merge_flattens_several_deltas_but_not_a_single_one_and_not_with_the_paper_preset() -> None:
    update, expected = with_spectrum(32, 32)
    assert distance(step_of([update] * 4), expected) < 0.01
    assert torch.equal(step_of([update]), update)
    assert distance(step_of([update] * 4, **preset("paper", 4)), 0.7 * 1.9 * update) < 1e-6


@pytest.mark.parametrize(("name", "outer_lr"), [("diloco", 0.7), ("streaming", 0.4)])
def test_the_synchronous_presets_take_a_nesterov_step_along_the_plain_mean(name: Any, outer_lr: float) -> None:
    one, other = with_spectrum(32, 32)[0], with_spectrum(32, 32, seed=1)[0]
    expected = torch.zeros(32, 32)
    expected.grad = (one + other) / 2
    torch.optim.SGD([expected], lr=outer_lr, momentum=0.9, nesterov=True).step()
    assert distance(step_of([one, other], **preset(name, 2) | {"codec_down": "f32"}), -expected) < 1e-6


@pytest.mark.parametrize("codec", ["f32", "int4"])
def test_a_clipped_delta_is_merged_like_a_shorter_one(codec: str) -> None:
    def sent(delta: Tensor) -> Tensor:
        return CODECS["int4"].encode_delta(delta.flatten(), torch.zeros(1024)) if codec == "int4" else delta

    one, other = with_spectrum(32, 32)[0], with_spectrum(32, 32, seed=1)[0]
    expected = step_of([sent(one), sent(other)])
    assert distance(step_of([sent(one), sent(other * 1024)], clips=(1, 1 / 1024)), expected) < 1e-4


def test_a_step_beyond_the_range_of_f32_fails_the_merge_and_infinite_values_are_left_to_that_check() -> None:
    with pytest.raises(MergeFailed):
        step_of([torch.eye(32) * (torch.arange(32) < 12) * 3e38] * 4)
    assert flattened(torch.full((32, 32), math.inf)).isinf().all()
    assert flattened(torch.full((32, 32), math.nan)).isnan().all()
