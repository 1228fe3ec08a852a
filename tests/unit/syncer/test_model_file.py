"""The model file: what plain torch loads, and what a run may begin from."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
from decoupled_diloco.common.config import RunSettings
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.tensors.flat_vectors import cast_through
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.common.tensors.fragments import Layout, TensorSpec
from decoupled_diloco.learner.model.layout import layout_of
from decoupled_diloco.learner.model.local_model import LocalModel
from decoupled_diloco.syncer.model.global_model import GlobalModel
from decoupled_diloco.syncer.storage.model_file import read_model, save_model
from safetensors import safe_open
from safetensors.torch import load_file, load_model, save_file
from states import PLAN, STATIC, advance, exported, fresh, vectors
from torch import nn


class Model(nn.Module):
    """A model whose layout is `LAYOUT`."""

    mask: torch.Tensor
    count: torch.Tensor

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(40, 16)
        self.head = nn.Linear(16, 40, bias=False)
        self.head.weight = self.embedding.weight
        self.hidden = nn.Linear(16, 48, bias=False, dtype=torch.bfloat16)
        self.narrow = nn.Linear(48, 16, bias=False, dtype=torch.float16)
        self.prime = nn.Parameter(torch.zeros(131))
        self.scalar = nn.Parameter(torch.tensor(0.0))
        self.one = nn.Parameter(torch.zeros(1, dtype=torch.bfloat16))
        self.nothing = nn.Parameter(torch.empty(0, 8))
        self.frozen = nn.Linear(3, 5, bias=False, dtype=torch.bfloat16).requires_grad_(False)
        self.register_buffer("mask", torch.zeros(3, dtype=torch.bool))
        self.register_buffer("count", torch.tensor(0))


def test_plain_torch_loads_the_exported_file_and_tied_weights_stay_tied(tmp_path: Path) -> None:
    state = fresh()
    advance(state, rounds=2)
    path = tmp_path / "Modell für 🦙.safetensors"
    save_model(state, path)
    model = Model()
    model.load_state_dict(load_file(path))
    assert model.head.weight is model.embedding.weight
    expected = exported(state)
    for name, tensor in model.state_dict().items():
        assert (tensor.dtype, tensor.shape) == (expected[name].dtype, expected[name].shape)
        assert torch.equal(tensor, expected[name]), name
    assert model.frozen.weight.view(torch.uint8).numpy().tobytes() == STATIC[:30]
    assert model.mask.tolist() == [True, False, True]
    assert int(model.count) == 77
    for part, public in zip(PLAN.fragments, state.public, strict=True):
        for span in part.spans:
            flat = expected[span.tensor.name].float().view(-1)
            assert torch.equal(flat, cast_through(part, public)[span.offset : span.stop])
    load_model(Model(), path, strict=False)
    with safe_open(path, framework="pt") as file:
        assert json.loads(file.metadata()["tied"]) == [["embedding.weight", "head.weight"]]
    assert [p.name for p in tmp_path.iterdir()] == [path.name]
    (tmp_path / "plain").touch()
    assert path.stat().st_mode == (tmp_path / "plain").stat().st_mode, "readable for whom the umask says"


def test_an_exported_model_seeds_a_run_with_the_same_bits(tmp_path: Path) -> None:
    state = fresh(codec_down="f32")
    save_model(state, tmp_path / "model.safetensors")
    read, static = read_model(PLAN, tmp_path / "model.safetensors")
    assert static == STATIC
    assert all(torch.equal(mine, theirs) for mine, theirs in zip(read, vectors(), strict=True))


def test_a_model_file_may_come_from_a_wrapped_model_in_another_float_type(tmp_path: Path) -> None:
    tensors = {f"module._orig_mod.{name}": tensor for name, tensor in exported(fresh()).items()}
    del tensors["module._orig_mod.embedding.weight"]
    wide = {name: t.double() if "weight" in name and "frozen" not in name else t for name, t in tensors.items()}
    save_file(wide, tmp_path / "model.safetensors")
    read, _ = read_model(PLAN, tmp_path / "model.safetensors")
    assert all(torch.equal(mine, theirs) for mine, theirs in zip(read, vectors(), strict=True))


@pytest.mark.parametrize("front", ["", "module.", "_orig_mod.", "module._orig_mod.", "_orig_mod.module."])
def test_a_model_whose_own_modules_are_called_like_wrappers_is_read_from_any_file(tmp_path: Path, front: str) -> None:
    names = ("module.weight", "weight", "_orig_mod.weight", "a.module._orig_mod.weight", "module.module.weight")
    layout = Layout(tuple(TensorSpec(name=name, shape=(3,), dtype="float32") for name in names))
    plan = balanced_plan(layout, 1)
    tensors = {f"{front}{name}": torch.full((3,), float(i)) for i, name in enumerate(names)}
    save_file(tensors, tmp_path / "model.safetensors")
    (vector,), _ = read_model(plan, tmp_path / "model.safetensors")
    assert [vector[span.offset].item() for span in plan.fragments[0].spans] == [0, 1, 2, 3, 4]


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("missing", "prime"),
        ("shape", r"prime \[130\]"),
        ("type", "count"),
        ("nan", "prime"),
        ("absent", r"model\.safetensors"),
        ("garbage", r"model\.safetensors"),
    ],
)
def test_a_model_file_that_does_not_fit_is_refused_by_name(tmp_path: Path, fault: str, message: str) -> None:
    tensors, path = exported(fresh()), tmp_path / "model.safetensors"
    if fault == "missing":
        del tensors["prime"]
    elif fault == "shape":
        tensors["prime"] = torch.zeros(130)
    elif fault == "type":
        tensors["count"] = torch.tensor(7.0)
    elif fault == "nan":
        tensors["prime"][3] = float("inf")
    if fault == "garbage":
        path.write_bytes(b"x" * 100)
    elif fault != "absent":
        save_file(tensors, path)
    with pytest.raises(SettingError, match=message):
        read_model(PLAN, path)


def test_a_model_that_cannot_be_written_leaves_the_old_file_and_no_rest(tmp_path: Path) -> None:
    with pytest.raises(SettingError, match=r"model\.safetensors"):
        save_model(fresh(), tmp_path / "no such folder" / "model.safetensors")
    (tmp_path / "model.safetensors").mkdir()
    with pytest.raises(SettingError, match=r"model\.safetensors"):
        save_model(fresh(), tmp_path / "model.safetensors")
    assert [p.name for p in tmp_path.iterdir()] == ["model.safetensors"]


def in_shards(folder: Path) -> dict[str, torch.Tensor]:
    """Write a model as two shards and their index, as transformers does."""
    tensors = exported(fresh())
    names = sorted(tensors)
    shards = {"model-1.safetensors": names[::2], "model-2.safetensors": names[1::2]}
    for shard, inside in shards.items():
        save_file({name: tensors[name].clone() for name in inside}, folder / shard)
    index = {"weight_map": {name: shard for shard, inside in shards.items() for name in inside}}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))
    return tensors


def test_a_run_begins_with_the_shards_of_a_folder(tmp_path: Path) -> None:
    in_shards(tmp_path)
    read, static = read_model(PLAN, tmp_path)
    assert static == STATIC
    for part, vector, expected in zip(PLAN.fragments, read, fresh().public, strict=True):
        assert torch.equal(vector, cast_through(part, expected))


def test_a_folder_with_pickled_weights_only_is_refused_with_the_way_to_convert_it(tmp_path: Path) -> None:
    (tmp_path / "pytorch_model.bin").touch()
    with pytest.raises(SettingError, match=r"model\.safetensors.*pytorch_model\.bin[^\n]*save_pretrained"):
        read_model(PLAN, tmp_path)


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("missing", r"/model-2\.safetensors.*--init.*$"),
        ("cut", r"/model-2\.safetensors"),
        ("no index", r"/model\.safetensors\.index\.json"),
    ],
)
def test_a_folder_that_is_incomplete_is_refused_by_the_file_at_fault(tmp_path: Path, fault: str, message: str) -> None:
    in_shards(tmp_path)
    shard = tmp_path / "model-2.safetensors"
    if fault == "missing":
        shard.unlink()
    elif fault == "cut":
        shard.write_bytes(shard.read_bytes()[:-100])
    else:
        (tmp_path / "model.safetensors.index.json").write_text("{}")
    with pytest.raises(SettingError, match=message):
        read_model(PLAN, tmp_path)


def test_an_adapter_folder_takes_its_buffers_from_the_learner(tmp_path: Path) -> None:
    model = nn.ModuleDict({"norm": nn.BatchNorm1d(4).requires_grad_(False), "head": nn.Linear(4, 2, bias=False)})
    model["norm"](torch.randn(8, 4))
    local_model = LocalModel(model, plan := balanced_plan(layout_of(model), 2))
    own = [local_model.vector(fragment) for fragment in plan.fragments]
    learners_model = GlobalModel.from_version_zero(plan, RunSettings(), own, local_model.static_bytes())
    (tmp_path / "adapter_config.json").write_text("{}")
    save_file({"head.weight": torch.ones(2, 4)}, tmp_path / "adapter_model.safetensors")
    (trained, buffers), static = read_model(plan, tmp_path, learners_model)
    assert trained[:8].tolist() == [1] * 8
    assert torch.equal(buffers, own[1])
    assert static == learners_model.static
