"""How fragments get out of a model and into it."""

from __future__ import annotations

import tempfile
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from decoupled_diloco.common.errors import Malformed
from decoupled_diloco.common.tensors.flat_vectors import cast_through, holes
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.common.tensors.fragments import Plan
from decoupled_diloco.learner.model.layout import layout_of
from decoupled_diloco.learner.model.local_model import LocalModel
from safetensors import safe_open
from tied_model import Tied
from torch import Tensor, nn


class Odd(nn.Module):
    """No elements, no dimensions, one element, a prime number of elements beyond a quantizer block."""

    def __init__(self, dtype: torch.dtype = torch.float32) -> None:
        super().__init__()
        self.none = nn.Parameter(torch.empty(0, 8, dtype=dtype))
        self.scalar = nn.Parameter(torch.tensor(0.5, dtype=dtype))
        self.one = nn.Parameter(torch.full((1,), 0.25, dtype=dtype))
        self.prime = nn.Parameter(torch.randn(131).to(dtype))


def local_model_of(model: nn.Module, fragments: int = 1, masters: dict[str, Tensor] | None = None) -> LocalModel:
    layout = layout_of(model, masters=masters)
    return LocalModel(model, balanced_plan(layout, fragments + bool(layout.averaged)), masters)


def captured(local_model: LocalModel, fragment: int = 0) -> Tensor:
    part = local_model.plan.fragments[fragment]
    out = torch.full((part.length,), 7.0)
    local_model.capture(part, out)
    for hole in holes(part, out):
        hole.zero_()
    return out


def test_a_model_in_distributed_data_parallel_gives_the_same_fragments() -> None:
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    with tempfile.TemporaryDirectory() as directory:
        dist.init_process_group("gloo", init_method=f"file://{directory}/store", rank=0, world_size=1)
        try:
            wrapped = nn.parallel.DistributedDataParallel(model)
            assert torch.equal(captured(local_model_of(wrapped)), captured(local_model_of(model)))
        finally:
            dist.destroy_process_group()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_odd_shapes_survive_the_way_out_and_in(dtype: torch.dtype) -> None:
    source, target = Odd(dtype), Odd(dtype)
    vector = captured(local_model_of(source))
    local_model_of(target).overwrite(local_model_of(target).plan.fragments[0], vector)
    for name, parameter in target.named_parameters():
        assert torch.equal(parameter, source.get_parameter(name))
        assert parameter.dtype == dtype
    assert target.none.shape == (0, 8)
    assert target.scalar.shape == ()


def test_holes_between_tensors_are_zero_whatever_the_buffer_held() -> None:
    local_model = local_model_of(Odd())
    vector, fragment = captured(local_model), local_model.plan.fragments[0]
    held = torch.zeros(fragment.length, dtype=torch.bool)
    for span in fragment.spans:
        held[span.offset : span.stop] = True
    assert not vector[~held].any()
    assert torch.equal(vector, local_model.vector(fragment))


def test_a_capture_does_not_change_when_the_model_trains_on() -> None:
    model = Odd()
    before = captured(local_model := local_model_of(model))
    kept = before.clone()
    with torch.no_grad():
        model.prime.add_(1)
    assert torch.equal(before, kept)
    assert not torch.equal(captured(local_model), kept)


def test_tied_weights_stay_tied_when_they_are_written() -> None:
    model = Tied()
    local_model = local_model_of(model, fragments=2)
    for fragment in local_model.plan.fragments:
        local_model.overwrite(fragment, torch.full((fragment.length,), 0.5))
    assert model.embed.weight is model.head.weight
    assert (model.embed.weight == 0.5).all()
    assert (model.old.weight != 0.5).any()


def test_a_transposed_parameter_is_written_in_its_own_order() -> None:
    model = nn.Conv2d(3, 4, 3, bias=False).to(memory_format=torch.channels_last)  # type: ignore[call-overload]
    plain = nn.Conv2d(3, 4, 3, bias=False)
    local_model = local_model_of(model)
    local_model.overwrite(local_model.plan.fragments[0], captured(local_model_of(plain)))
    assert torch.equal(model.weight, plain.weight)
    assert torch.equal(captured(local_model), captured(local_model_of(plain)))


def test_the_anchor_of_a_bf16_model_is_what_the_model_holds() -> None:
    model = Odd(torch.bfloat16)
    local_model = local_model_of(model)
    fragment = local_model.plan.fragments[0]
    public = torch.randn(fragment.length)
    for hole in holes(fragment, public):
        hole.zero_()
    local_model.overwrite(fragment, public)
    assert torch.equal(cast_through(fragment, public), captured(local_model))
    assert not torch.equal(cast_through(fragment, public), public)


def test_a_rebase_keeps_what_was_done_since_the_capture() -> None:
    model = Odd()
    local_model = local_model_of(model)
    fragment, before = local_model.plan.fragments[0], captured(local_model_of(model))
    with torch.no_grad():
        model.prime.add_(0.25)
    public = torch.randn(fragment.length)
    local_model.rebase(fragment, public, before)
    span = next(s for s in fragment.spans if s.tensor.name == "prime")
    assert torch.allclose(model.prime.detach(), public[span.offset : span.stop] + 0.25, atol=1e-6)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_rebasing_and_rounding_allocate_no_tensors_on_the_heap(dtype: torch.dtype) -> None:
    """glibc may fail to reuse such blocks, so that the process grows with every round."""
    local_model = local_model_of(nn.Linear(512, 512, bias=False, dtype=dtype))
    fragment = local_model.plan.fragments[0]
    before = captured(local_model)
    public = torch.randn(fragment.length)
    with torch.autograd.profiler.profile(profile_memory=True) as profile:
        local_model.rebase(fragment, public, before)
        rounded = cast_through(fragment, public)
    assert max(event.cpu_memory_usage for event in profile.function_events) == 0
    assert torch.equal(rounded, public.to(dtype).float())
    assert torch.equal(captured(local_model), rounded)


def test_masters_hold_the_state_and_the_parameters_follow() -> None:
    model = nn.Linear(4, 4).bfloat16()
    masters = {name: p.detach().float().clone() for name, p in model.named_parameters()}
    optimizer = torch.optim.SGD(masters.values(), lr=1)
    layout = layout_of(model, optimizer, masters)
    assert {t.dtype for t in layout.tensors} == {"float32"}
    local_model = local_model_of(model, masters=masters)
    public = torch.full((local_model.plan.fragments[0].length,), 1.0 + 2**-12)
    local_model.overwrite(local_model.plan.fragments[0], public)
    assert (masters["weight"] == 1.0 + 2**-12).all()
    assert (model.weight == 1.0).all()
    assert captured(local_model).max() == 1.0 + 2**-12


def test_a_rebase_keeps_the_progress_of_the_masters() -> None:
    model = nn.Linear(4, 4).bfloat16()
    masters = {name: torch.zeros(parameter.shape) for name, parameter in model.named_parameters()}
    local_model = local_model_of(model, masters=masters)
    fragment = local_model.plan.fragments[0]
    before = captured(local_model)
    masters["weight"] += 2**-12  # too small for bfloat16 beside the merged value
    local_model.rebase(fragment, torch.ones(fragment.length), before)
    assert (masters["weight"] == 1.0 + 2**-12).all()
    assert (model.weight == 1.0).all()


# --- what never changes, and the whole model -------------------------------------------------------------------------
def test_static_values_travel_bit_for_bit() -> None:
    source, target = Tied(), Tied()
    with torch.no_grad():
        source.old.weight[0, 0] = float("nan")
        source.norm.num_batches_tracked.fill_(2**40)  # type: ignore[union-attr]
        source.seen.fill_(True)  # type: ignore[operator]
    content = local_model_of(source).static_bytes()
    replaced = local_model_of(target).load_static(content)
    assert {"old.weight", "norm.num_batches_tracked", "seen"} <= set(replaced)
    assert local_model_of(target).static_bytes() == content
    source.old.weight.data[0, 0] = target.old.weight.data[0, 0] = 0.0  # nan equals nothing
    assert local_model_of(target).load_static(local_model_of(source).static_bytes()) == []
    assert target.norm.num_batches_tracked == 2**40
    assert not target.old.weight.requires_grad


def test_static_values_of_a_wrong_size_change_nothing() -> None:
    local_model = local_model_of(Tied())
    before = local_model.static_bytes()
    with pytest.raises(Malformed, match="size"):
        local_model.load_static(before[:-1])
    assert local_model.static_bytes() == before


def test_showing_the_global_model_and_putting_the_own_back_leaves_no_trace() -> None:
    model = Tied()
    with torch.no_grad():
        model.body.weight[0, 0] = -0.0
    local_model: LocalModel = local_model_of(model, fragments=2)
    plan: Plan = local_model.plan
    before = [p.detach().clone() for p in model.parameters()]
    kept = local_model.keep_parameters()
    local_model.load_public([torch.ones(f.length) for f in plan.fragments])
    assert (model.body.weight == 1).all()
    local_model.put_back(kept)
    for parameter, old in zip(model.parameters(), before, strict=True):
        assert torch.equal(parameter.view(torch.int32), old.view(torch.int32))


def test_a_saved_model_names_what_is_tied(tmp_path: Path) -> None:
    model = Tied()
    local_model_of(model).save(tmp_path / "model.safetensors", {})
    with safe_open(tmp_path / "model.safetensors", "pt") as file:
        assert file.metadata()["head.weight"] == "embed.weight"
        assert torch.equal(file.get_tensor("embed.weight"), model.embed.weight)
        assert "head.weight" not in file.keys()  # noqa: SIM118 - safe_open is no mapping
