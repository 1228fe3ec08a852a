"""What a model looks like to a run, and which models cannot join one."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.tensors.fragments import Layout, TensorSpec
from decoupled_diloco.learner.model.layout import layout_of
from facts import raises_with
from tied_model import Tied
from torch import Tensor, nn


def specs(layout: Layout) -> dict[str, TensorSpec]:
    return {t.name: t for t in layout.tensors}


def test_tied_weights_are_one_tensor_under_its_first_name_and_merged_by_the_mean() -> None:
    tensors = specs(layout_of(Tied()))
    assert tensors["embed.weight"].tied == ("head.weight",)
    assert "head.weight" not in tensors
    assert tensors["embed.weight"].merge == "mean"
    assert tensors["body.weight"].merge == "rda"


def test_two_parameters_that_share_memory_are_tied_too() -> None:
    model = nn.Sequential(nn.Linear(4, 4, bias=False), nn.Linear(4, 4, bias=False))
    model[1].weight.data = model[0].weight.data
    assert [(t.name, t.tied) for t in layout_of(model).tensors] == [("0.weight", ("1.weight",))]


def test_a_head_tied_to_an_embedding_that_comes_later_is_merged_by_the_mean() -> None:
    model = nn.ModuleDict({"head": nn.Linear(8, 5, bias=False), "tokens": nn.Embedding(5, 8)})
    model["head"].weight = model["tokens"].weight
    assert [(t.name, t.merge) for t in layout_of(model).tensors] == [("head.weight", "mean")]


def test_the_merge_kind_can_be_chosen_by_name() -> None:
    tensors = specs(layout_of(Tied(), merge={"embed.weight": "rda", "body.bias": "mean"}))
    assert tensors["embed.weight"].merge == "rda"
    assert tensors["body.bias"].merge == "mean"
    with raises_with(SettingError, "merge", "nothing"):
        layout_of(Tied(), merge={"nothing": "mean"})


def test_frozen_parameters_and_constant_buffers_are_static_and_others_stay_out() -> None:
    layout = layout_of(Tied())
    kinds = {t.name: t.kind for t in layout.tensors}
    assert kinds["old.weight"] == kinds["old.bias"] == "frozen"
    assert kinds["seen"] == kinds["norm.num_batches_tracked"] == "buffer"
    assert "scratch" not in kinds
    assert layout.static_bytes == 4 * (24 + 3) + 8 + 2


def test_other_frozen_layers_give_another_fingerprint() -> None:
    one, other = Tied(), Tied()
    other.body.requires_grad_(requires_grad=False)
    assert layout_of(one).fingerprint != layout_of(other).fingerprint


def test_a_compiled_model_has_the_same_fingerprint() -> None:
    model = Tied()
    assert layout_of(torch.compile(model, backend="eager")).fingerprint == layout_of(model).fingerprint  # type: ignore[arg-type]
    model.body = torch.compile(model.body, backend="eager")  # type: ignore[assignment]
    assert layout_of(model).fingerprint == layout_of(Tied()).fingerprint


def test_a_trainable_parameter_that_no_optimizer_steps_is_named() -> None:
    model = Tied()
    optimizer = torch.optim.SGD([model.embed.weight, model.norm.weight, model.norm.bias, model.body.weight], lr=1)
    with raises_with(SettingError, "body.bias", "optimizer"):
        layout_of(model, optimizer)
    second = torch.optim.SGD([model.body.bias], lr=1)
    layout_of(model, [optimizer, second])


def test_an_optimizer_that_holds_copies_is_refused() -> None:
    model = nn.Linear(3, 3)
    copies = [p.detach().clone().requires_grad_() for p in model.parameters()]
    with pytest.raises(SettingError, match="weight is trainable"):
        layout_of(model, torch.optim.SGD(copies, lr=1))


@pytest.mark.parametrize(
    ("make", "facts"),
    [
        (lambda: nn.Linear(2, 2).double(), ["weight", "float64"]),
        (lambda: nn.Linear(2, 2, device="meta"), ["weight", "initialize"]),
        (lambda: nn.LazyLinear(2), ["weight", "initialize"]),
        (lambda: nn.Linear(2, 2).requires_grad_(requires_grad=False), ["requires_grad=True"]),
    ],
    ids=["float64", "on the meta device", "lazy", "all frozen"],
)
def test_a_model_that_cannot_be_shared_is_refused_in_words(make: Callable[[], nn.Module], facts: list[str]) -> None:
    with raises_with(SettingError, *facts):
        layout_of(make())


@pytest.mark.parametrize("wrong", [torch.zeros(4, 4, dtype=torch.bfloat16), torch.zeros(4, 3)], ids=["dtype", "shape"])
def test_a_master_that_does_not_fit_is_refused(wrong: Tensor) -> None:
    with raises_with(SettingError, "master", "weight", "float32", "[4, 4]"):
        layout_of(nn.Linear(4, 4).bfloat16(), masters={"weight": wrong})
