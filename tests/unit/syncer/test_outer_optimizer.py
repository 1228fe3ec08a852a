"""The outer step, alone and together with codec and merge, as a round uses them one after the other."""

from __future__ import annotations

import numpy as np
import pytest
import reference
import torch
from decoupled_diloco.common.tensors import codec as codec_module
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.common.tensors.digests import digest
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.common.tensors.fragments import Layout, TensorSpec
from decoupled_diloco.syncer.model.aggregate import merge
from decoupled_diloco.syncer.model.outer_optimizer import Nesterov
from hypothesis import given, settings
from hypothesis import strategies as st
from searching import examples
from torch import Tensor

WEIGHT, BIAS = (TensorSpec(name=str(shape), shape=shape, dtype="float32") for shape in ((127, 131), (131,)))
FRAGMENT = balanced_plan(Layout((WEIGHT, BIAS)), 1).fragments[0]


def noise(seed: int, size: float = 1.0) -> Tensor:
    """A flat vector of the fragment, zero between its tensors."""
    vector, generator = torch.zeros(FRAGMENT.length), torch.Generator().manual_seed(seed)
    for span in FRAGMENT.spans:
        vector[span.offset : span.stop] = torch.randn(span.tensor.numel, generator=generator) * size
    return vector


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize(("lr", "mu"), [(1.0, 0.0), (0.7, 0.9), (0.4, 0.5)])
def test_many_rounds_of_nesterov_follow_the_formula(
    lr: float, mu: float, dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(codec_module, "SLAB", 5_000)  # several pieces, the last one smaller
    optimizer, parameters = Nesterov(lr=lr, momentum=mu), noise(0)
    state = optimizer.initial_state(parameters)
    deltas = [noise(1 + i, 0.01) for i in range(40)]
    want, velocity = reference.nesterov(parameters.numpy(), [d.numpy() for d in deltas], lr, mu)
    for delta in deltas:
        parameters, state = optimizer.step(parameters, delta.to(dtype), state)
    assert parameters.dtype == torch.float32
    assert np.abs(parameters.numpy() - want).max() < 2e-5
    assert list(state) == ["momentum"] * (mu > 0)
    for momentum in state.values():
        assert np.abs(momentum.numpy() - velocity).max() < 1e-6


def test_a_step_goes_down_the_outer_gradient() -> None:
    target, _ = Nesterov(lr=0.5, momentum=0.0).step(torch.zeros(128), torch.ones(128), {})
    assert target.tolist() == [-0.5] * 128


def test_the_first_step_with_momentum_is_already_longer_by_it() -> None:
    optimizer = Nesterov(lr=1.0, momentum=0.9)
    target, state = optimizer.step(torch.zeros(128), torch.ones(128), optimizer.initial_state(torch.zeros(128)))
    assert torch.allclose(target, torch.full((128,), -1.9))
    assert state["momentum"].tolist() == [1.0] * 128


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_a_step_returns_new_momentum_in_f32_and_modifies_nothing(dtype: torch.dtype) -> None:
    given = noise(1), noise(2).to(dtype), noise(3)
    start, delta, momentum = (tensor.clone() for tensor in given)
    target, state = Nesterov(lr=0.7, momentum=0.9).step(start, delta, {"momentum": momentum})
    assert all(torch.equal(a, b) for a, b in zip(given, (start, delta, momentum), strict=True))
    assert target.dtype == state["momentum"].dtype == torch.float32
    assert torch.allclose(state["momentum"], (momentum * 0.9 + delta).float(), rtol=1e-6, atol=1e-6)


def test_momentum_without_a_vector_to_keep_it_is_a_mistake_that_is_named() -> None:
    with pytest.raises(KeyError, match="momentum"):
        Nesterov(lr=1.0, momentum=0.9).step(torch.zeros(128), torch.zeros(128), {})


def test_an_empty_fragment_takes_a_step_of_nothing() -> None:
    nothing = torch.zeros(0)
    assert len(Nesterov(lr=1.0, momentum=0.9).step(nothing, nothing, {"momentum": nothing})[0]) == 0


# --- one learner, lr 1, no momentum ----------------------------------------------------------------------------------
def plain_step(start: Tensor, delta: Tensor) -> Tensor:
    return Nesterov(lr=1.0, momentum=0.0).step(start, delta, {})[0]


def lone_round(public: Tensor, anchor: Tensor, theta: Tensor) -> Tensor:
    """The new global fragment after one round with one learner, f32 both ways."""
    delta = CODECS["f32"].decode_delta(anchor, CODECS["f32"].encode_delta(anchor, theta).numpy().tobytes())
    target = plain_step(public, merge(FRAGMENT, [delta], [4096.0]).delta)
    payload, new = CODECS["f32"].encode_step(public, target)
    assert digest(CODECS["f32"].apply_step(public, payload.numpy().tobytes())) == digest(new)
    return new


@given(seed=st.integers(0, 2**31), apart=st.floats(-9, 4), size=st.floats(-6, 6))
@settings(max_examples=examples(30))
def test_a_lone_learner_gets_its_own_parameters_back_within_one_unit_in_the_last_place(
    seed: int, apart: float, size: float
) -> None:
    anchor = noise(seed, 10**size)
    theta = anchor + noise(seed + 1, 10 ** (size + apart))
    new = lone_round(anchor, anchor, theta).numpy()
    assert (np.abs(new - theta.numpy()) <= np.spacing(np.abs(theta.numpy()))).all()


def test_a_lone_learner_in_bfloat16_gets_its_own_parameters_back() -> None:
    public = noise(1).bfloat16().float()
    theta = (public + noise(2, 0.01)).bfloat16().float()
    new = lone_round(public, public.bfloat16().float(), theta)
    assert torch.equal(new.bfloat16(), theta.bfloat16())


# --- four bits down: what a step leaves over goes into the next ------------------------------------------------------
@pytest.mark.parametrize("codec", ["int4", "int8", "bf16"])
def test_over_many_rounds_the_steps_that_arrive_add_up_to_those_that_were_meant(codec: str) -> None:
    public, residual, held = noise(0), torch.zeros(FRAGMENT.length), noise(0)
    forgetful, exact = noise(0), noise(0).double()
    worst = 0.0
    for i in range(40):
        delta = noise(100 + i, 0.01) + 0.01 * noise(7, 0.01)
        target = plain_step(public + residual, delta)
        payload, public = CODECS[codec].encode_step(public, target)
        residual = target - public
        held = CODECS[codec].apply_step(held, payload.numpy().tobytes())
        assert torch.equal(held, public)
        forgetful = CODECS[codec].encode_step(forgetful, forgetful - delta)[1]
        exact -= delta.double()
        worst = max(worst, float(residual.abs().max()))
    drift, loose = ((v.double() - exact).abs().max() for v in (public, forgetful))
    assert float(drift) <= worst + 1e-4
    assert float((public.double() + residual.double() - exact).abs().max()) < 1e-4
    if codec == "int4":
        assert float(drift) < float(loose) / 3
    assert not public[FRAGMENT.spans[0].stop : FRAGMENT.spans[1].offset].any()


def test_a_round_of_four_bits_both_ways_keeps_the_direction_of_the_true_one() -> None:
    public = noise(0)
    thetas = [public - noise(10 + i, 0.01) for i in range(4)]
    deltas = [
        CODECS["int4"].decode_delta(public, CODECS["int4"].encode_delta(public, t).numpy().tobytes()) for t in thetas
    ]
    target = plain_step(public, merge(FRAGMENT, deltas, [1.0] * 4).delta)
    _, new = CODECS["int4"].encode_step(public, target)
    true = plain_step(public, merge(FRAGMENT, [public - t for t in thetas], [1.0] * 4).delta)
    step, wanted = new - public, true - public
    cosine = float(step @ wanted / (step.norm() * wanted.norm()))
    assert cosine > 0.98
    assert float(step.norm()) == pytest.approx(float(wanted.norm()), rel=0.03)
