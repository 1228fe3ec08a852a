"""Tensors that are cut into several fragments: merged, exported and resumed as whole ones are."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest
import torch
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.common.tensors.flat_vectors import cast_through, rows_of, views
from decoupled_diloco.common.tensors.fragmentation import balanced_plan, whole_tensor_plan
from decoupled_diloco.common.tensors.fragments import Layout, Plan, TensorSpec
from decoupled_diloco.syncer.model.global_model import GlobalModel
from decoupled_diloco.syncer.storage.model_file import read_model, save_model
from records import bookkeeping_at
from states import exported, leader, settings
from torch import Tensor

LAYOUT = Layout(
    (
        TensorSpec(name="embedding.weight", shape=(517, 48), dtype="bfloat16", merge="mean", tied=("head.weight",)),
        TensorSpec(name="positions", shape=(701,), dtype="float32", merge="mean"),
        TensorSpec(name="hidden.weight", shape=(48, 48), dtype="float32"),
        TensorSpec(name="norm", shape=(48,), dtype="float32"),
    )
)
CUT, WHOLE = balanced_plan(LAYOUT, 3), whole_tensor_plan(LAYOUT, 3)


def values(seed: int, scale: float = 1.0) -> dict[str, Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return {spec.name: torch.randn(spec.shape, generator=generator) * scale for spec in LAYOUT.tensors}


def flat(plan: Plan, tensors: Mapping[str, Tensor]) -> list[Tensor]:
    vectors = [torch.zeros(fragment.length) for fragment in plan.fragments]
    for fragment, vector in zip(plan.fragments, vectors, strict=True):
        for span, view in zip(fragment.spans, views(fragment, vector), strict=True):
            view.copy_(rows_of(span, tensors[span.tensor.name]))
    return [cast_through(fragment, vector) for fragment, vector in zip(plan.fragments, vectors, strict=True)]


def model_of(plan: Plan, codec: str = "int4") -> GlobalModel:
    run = settings(codec_up=codec, codec_down=codec, outer_momentum=0.5)
    return GlobalModel.from_version_zero(plan, run, flat(plan, values(0)), b"")


def merged(model: GlobalModel, rounds: Sequence[int]) -> dict[str, Tensor]:
    """The model after merging three learners' work into every fragment, once for each seed."""
    codec = CODECS[model.settings.codec_up]
    for seed in rounds:
        learners = [flat(model.plan, values(10 * seed + learner)) for learner in range(3)]
        for p, part in enumerate(model.plan.fragments):
            anchor = cast_through(part, model.public[p])
            payloads = [codec.encode_delta(anchor, theta[p]).numpy().data for theta in learners]
            deltas = [model.decode(p, codec.name, payload, model.versions[p])[0] for payload in payloads]
            model.commit(model.merge(p, deltas, [1.0, 2.0, 4.0]))
    return exported(model)


def test_the_embedding_is_in_every_fragment() -> None:
    assert all(any(span.rows is not None for span in fragment.spans) for fragment in CUT.fragments)
    assert CUT.digest != WHOLE.digest


@pytest.mark.parametrize("codec", CODECS)
def test_a_cut_model_is_merged_to_the_same_bits_as_a_whole_one(codec: str) -> None:
    cut, whole = (merged(model_of(plan, codec), [1, 2, 3]) for plan in (CUT, WHOLE))
    assert cut.keys() == whole.keys()
    assert all(torch.equal(cut[name], whole[name]) for name in whole)
    assert not torch.equal(cut["positions"], values(0)["positions"])


def test_an_exported_model_seeds_a_run_with_other_cuts(tmp_path: Path) -> None:
    path = tmp_path / "model.safetensors"
    save_model(model_of(CUT), path)
    for plan in (CUT, WHOLE):
        vectors, _ = read_model(plan, path)
        assert all(torch.equal(a, b) for a, b in zip(vectors, flat(plan, values(0)), strict=True))


def test_a_run_with_cut_tensors_resumes(tmp_path: Path) -> None:
    store, model = leader(tmp_path), model_of(CUT)
    store.write_version_zero(model)
    for saves in range(2):
        restored = store.restore(model.settings)
        assert restored is not None
        assert restored.state.plan.digest == CUT.digest
        assert (restored.bookkeeping is None) == (saves == 0)
        assert all(torch.equal(a, b) for a, b in zip(restored.state.public, model.public, strict=True))
        merged(model, [saves])
        store.save(model.snapshot(), bookkeeping_at())
