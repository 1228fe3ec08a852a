"""The plan: every element is in one fragment, and no fragment is much longer than the others unless it has to be."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import pytest
import torch
from decoupled_diloco.common.config import SHORTEST, RunSettings, preset
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.tensors.flat_vectors import rows_of, views
from decoupled_diloco.common.tensors.fragmentation import balanced_plan, cut_plan, whole_tensor_plan
from decoupled_diloco.common.tensors.fragments import ALIGN, Layout, Plan, TensorSpec
from decoupled_diloco.syncer.protocol.admission import plan_for
from hypothesis import given, settings
from hypothesis import strategies as st
from searching import examples

MEASURES = st.one_of(
    st.just(()),
    st.tuples(st.integers(1, 3000)),
    st.tuples(st.integers(0, 700), st.sampled_from([1, 5, 64, 100, 128, 256])),
    st.just((300, 3, 7)),
)
"""Shapes of tensors."""
TENSORS = st.lists(
    st.tuples(MEASURES, st.sampled_from(["rda", "mean"]), st.sampled_from(["float32", "bfloat16"])),
    min_size=1,
    max_size=12,
)
EMBEDDING = TensorSpec(name="embedding.weight", shape=(1000, 96), dtype="bfloat16", merge="mean", tied=("head.weight",))
UNEVEN_LAYOUT = Layout(
    (
        EMBEDDING,
        *(TensorSpec(name=f"{i}.weight", shape=(64, 96), dtype="float32") for i in range(5)),
        TensorSpec(name="norm", shape=(96,), dtype="float32"),
    )
)


@st.composite
def plans(draw: st.DrawFn) -> Plan:
    """Plans by either rule."""
    tensors = draw(TENSORS.filter(lambda rows: any(math.prod(shape) for shape, _, _ in rows)))
    specs = [TensorSpec(name=f"{i}", shape=s, merge=m, dtype=d) for i, (s, m, d) in enumerate(tensors)]  # type: ignore[arg-type]
    layout = Layout(tuple(specs))
    return draw(st.sampled_from([balanced_plan, cut_plan]))(layout, draw(st.integers(1, len(layout.trainable))))


@given(plans())
@settings(max_examples=examples(200))
def test_every_element_has_one_place_in_one_fragment(plan: Plan) -> None:
    times = {tensor.name: torch.zeros(tensor.shape) for tensor in plan.layout.trainable}
    for fragment in plan.fragments:
        held = torch.zeros(fragment.length)
        for span, view in zip(fragment.spans, views(fragment, held), strict=True):
            assert span.offset % ALIGN == 0
            view.add_(1)
            rows_of(span, times[span.tensor.name]).add_(view)
        assert held.max() == 1, "no two tensors overlap"
        assert held.sum() == fragment.parameters
    assert all((counted == 1).all() for counted in times.values())


@given(plans())
@settings(max_examples=examples(200))
def test_only_tensors_merged_by_the_mean_are_cut_and_only_between_quantizer_blocks(plan: Plan) -> None:
    for span in (span for fragment in plan.fragments for span in fragment.spans):
        if span.rows is not None:
            assert span.tensor.merge == "mean"
            assert span.rows.start * math.prod(span.tensor.shape[1:]) % ALIGN == 0
    assert sum(f.length for f in plan.fragments) == sum(t.blocks * ALIGN for t in plan.layout.trainable)


@given(plans())
@settings(max_examples=examples(500))
def test_no_fragment_is_much_longer_than_the_mean_unless_whole_tensors_force_it(plan: Plan) -> None:
    lengths = [fragment.length for fragment in plan.fragments]
    mean, tensors = sum(lengths) / plan.P, plan.layout.trainable
    whole = [t.blocks * ALIGN for t in tensors if t.merge == "rda"] or [0]
    fewest = [min(t.blocks * ALIGN, math.lcm(ALIGN, math.prod(t.shape[1:]))) for t in tensors if t.merge == "mean"]
    forced = (sum(whole) + (plan.P - 1) * max(whole)) / plan.P
    assert max(lengths) <= max(1.25 * mean, mean + max(fewest, default=0), forced)
    assert balanced_plan(plan.layout, plan.P).longest <= whole_tensor_plan(plan.layout, plan.P).longest


def test_a_large_embedding_is_shared_by_all_fragments() -> None:
    lengths = [f.length for f in balanced_plan(UNEVEN_LAYOUT, 4).fragments]
    assert max(lengths) <= 1.01 * sum(lengths) / 4
    assert max(f.length for f in whole_tensor_plan(UNEVEN_LAYOUT, 4).fragments) > 2.5 * sum(lengths) / 4


def test_an_embedding_fills_the_room_that_whole_tensors_leave() -> None:
    shapes = {"embedding": 9, "a": 7, "b": 7, "c": 7}
    specs = [TensorSpec(name=name, shape=(rows, ALIGN), dtype="float32") for name, rows in shapes.items()]
    layout = Layout((replace(specs[0], merge="mean"), *specs[1:]))
    assert [fragment.length for fragment in balanced_plan(layout, 3).fragments] == [10 * ALIGN] * 3


def test_tensors_stay_whole_where_that_is_even_enough() -> None:
    layout = Layout(tuple(TensorSpec(name=f"{i}", shape=(40, 64), dtype="float32", merge="mean") for i in range(6)))
    assert balanced_plan(layout, 5).digest != balanced_plan(layout, 6).digest == whole_tensor_plan(layout, 6).digest


def test_the_rules_do_not_change_since_runs_and_other_processes_depend_on_them() -> None:
    whole = "04356ab08d5f964f06af1215d8600a0c657da2f740390b796f08a6dc112fa698"
    cut = "0f09cccb44ff3eed88a12a45f5b17c625e38c39946f1c9daa9bdb3751db5911b"
    assert (whole_tensor_plan(UNEVEN_LAYOUT, 4).digest, balanced_plan(UNEVEN_LAYOUT, 4).digest) == (whole, cut)


@pytest.mark.parametrize("fragments", [0, 8])
def test_there_are_at_most_as_many_fragments_as_tensors(fragments: int) -> None:
    with pytest.raises(SettingError, match="set --fragments between 1 and 7"):
        balanced_plan(UNEVEN_LAYOUT, fragments)


@pytest.mark.parametrize(
    ("parameters", "tensors", "settings", "fragments"),
    [
        (2_000, 100, {}, 4),
        (2_000, 2, {}, 2),
        (1_999_000, 100, {}, 9),
        (4_800_000, 100, {}, 24),
        (7 * 10**9, 100, {}, 24),
        (2_000, 100, {"sync_every": SHORTEST}, 4),
        (7 * 10**9, 100, {"sync_every": SHORTEST}, 12),
        (2_000, 100, {"overlap": 8}, 9),
        (2_000, 100, {"fragments": 20}, 20),
        (2_000, 100, {"sync_every": 30}, 30),
        (2_000, 100, preset("paper", 2), 24),
        (2_000, 100, preset("streaming", 2), 24),
        (2_000, 100, preset("diloco", 2), 1),
    ],
)
def test_the_number_of_fragments_follows_the_model_size_unless_a_setting_decides(
    parameters: int, tensors: int, settings: dict[str, Any], fragments: int
) -> None:
    specs = (TensorSpec(name=f"{i}", shape=(parameters // tensors,), dtype="float32") for i in range(tensors))
    assert len(plan_for(Layout(tuple(specs)), RunSettings(**settings)).fragments) == fragments
