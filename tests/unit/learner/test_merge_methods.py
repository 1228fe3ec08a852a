"""Which tensors a learner has flattened, judging by the model's structure alone."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from decoupled_diloco.common.config import TaskSettings
from decoupled_diloco.common.errors import Malformed, SettingError
from decoupled_diloco.common.schema import parse
from decoupled_diloco.common.tensors.fragments import TensorSpec
from decoupled_diloco.learner.model.layout import layout_of
from diloco_lab.experiments.workloads import Captioner, ImageClassification, MixtureOfExperts
from facts import raises_with
from torch import nn

TASK = TaskSettings(layers=1, width=32)


def named(model: nn.Module, method: str = "hidden", **options: Any) -> set[str]:
    specs = layout_of(model, **options).trainable
    return {spec.name.removesuffix(".weight") for spec in specs if spec.merge == method}


def test_the_output_layer_is_found_by_its_position_its_name_or_its_width() -> None:
    assert named(nn.Sequential(*(nn.Linear(32, 32) for _ in range(3)))) == {"0", "1"}
    layers = {"head": (32, 32), "out": (32, 32), "actions": (32, 20), "body": (32, 32), "value": (32, 1)}
    assert named(nn.ModuleDict({name: nn.Linear(*widths) for name, widths in layers.items()})) == {"body"}


def test_every_tower_of_a_model_with_several_outputs_ends_in_an_output_layer() -> None:
    towers = nn.ModuleList(nn.Sequential(nn.Linear(32, 32), nn.Linear(32, 20)) for _ in range(2))
    assert named(towers) == {"0.0", "1.0"}


def test_an_output_layer_that_is_tied_to_an_embedding_is_averaged() -> None:
    model = nn.Sequential(nn.Linear(32, 32), nn.Embedding(32, 32), nn.Linear(32, 32), nn.Linear(32, 32))
    model[0].weight = model[1].weight
    assert (named(model, "mean"), named(model)) == ({"0"}, {"2"})


def test_the_blocks_of_a_transformer_are_hidden_but_not_its_routers() -> None:
    attention = {f"blocks.0.attention.{name}" for name in ("query", "key", "value", "out")}
    block = attention | {f"blocks.0.mlp.{name}" for name in ("gate", "up", "down")}
    assert named(MixtureOfExperts(TASK).model(0)) == block
    assert named(Captioner(TASK, 0)) == block | {"patches.0"}


def test_torchs_transformer_is_hidden_inside_a_module_with_any_name() -> None:
    decoder = nn.TransformerDecoder(nn.TransformerDecoderLayer(32, 2, 64), 1)
    found = named(nn.ModuleDict({"classifier": decoder, "fc": nn.Linear(32, 32)}))
    attention = {
        f"{kind}.{part}" for kind in ("self_attn", "multihead_attn") for part in ("in_proj_weight", "out_proj")
    }
    assert found == {f"classifier.layers.0.{name}" for name in attention | {"linear1", "linear2"}}


def test_convolutions_are_hidden_except_on_the_image_and_in_groups() -> None:
    expected = {f"{block}.{name}.0" for block in (2, 3) for name in ("first", "second", "shortcut")}
    assert named(ImageClassification(TASK).model(0)) == expected
    assert not named(nn.Sequential(nn.Conv2d(32, 32, 3, groups=32), nn.LSTM(32, 32), nn.Linear(32, 32)))


def test_stacked_experts_are_flattened_one_by_one_and_a_wide_router_not_at_all() -> None:
    experts = nn.ParameterDict({"up": torch.zeros(16, 64, 32)})
    block = nn.ModuleDict({"gate": nn.Linear(32, 16), "experts": experts})
    model = nn.Sequential(block, nn.Linear(32, 32))
    assert (named(model, "experts"), named(model)) == ({"0.experts.up"}, set())


@pytest.mark.parametrize(("names", "is_known"), [(("lora_A", "lora_B"), True), (("a", "b"), False)])
def test_an_adapter_is_never_flattened(names: tuple[str, str], is_known: bool) -> None:
    frozen = nn.Linear(64, 64).requires_grad_(False)
    layer = nn.ModuleDict({"base": frozen, names[0]: nn.Linear(64, 16), names[1]: nn.Linear(16, 64)})
    model = nn.Sequential(layer, nn.Linear(64, 64))
    assert (named(model), named(model, "lora")) == (set(), {f"0.{name}" for name in names if is_known})


def test_the_user_may_choose_any_method_that_fits_the_shape() -> None:
    model = nn.Sequential(nn.Linear(32, 32), nn.Linear(32, 32))
    assert named(model, merge={"0.weight": "rda", "1.weight": "hidden"}) == {"1"}
    for name, method in (("0.bias", "hidden"), ("0.weight", "experts")):
        with raises_with(SettingError, name, method):
            named(model, merge={name: method})
    with pytest.raises(Malformed, match="merge"):
        parse({"name": "bias", "shape": [32], "dtype": "float32", "merge": "hidden"}, TensorSpec, "layout")
