"""Tensor parallelism and process groups on four and eight gloo ranks: the scenarios of mesh_layouts.py."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import mesh_layouts
import pytest
import torch
from facts import assert_mentions
from mesh_layouts import LAYOUTS, SCENARIOS, STEPS
from mesh_training import batches
from ranks import results
from torch.testing import assert_close

pytestmark = pytest.mark.extras
Found = Callable[[str], list[Any]]


@pytest.fixture(scope="module")
def found(tmp_path_factory: pytest.TempPathFactory) -> Found:
    folder = tmp_path_factory.mktemp("layouts")
    subprocess.run([sys.executable, mesh_layouts.__file__, str(folder)], check=True)
    return lambda name: results(folder, name, SCENARIOS[name][0])


@pytest.fixture(scope="module")
def alone() -> dict[str, Any]:
    return mesh_layouts.train(None)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_layout_trains_and_counts_as_one_process_does(found: Found, alone: dict[str, Any], layout: str) -> None:
    for part in found(layout):
        for fact in ("steps", "tokens", "versions"):
            assert part[fact] == alone[fact], fact
        assert_close(part["model"], alone["model"], rtol=0, atol=1e-6)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_captures_and_adoptions_equal_the_full_tensors_bit_for_bit(found: Found, layout: str) -> None:
    captures, adoptions = found(layout)[0]["exact"]
    assert captures == adoptions == [True] * (STEPS // 2)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_ranks_that_share_a_batch_have_the_same_seed_and_data_rank(found: Found, layout: str) -> None:
    replicas, shards, columns = LAYOUTS[layout]
    data = [part["data"] for part in found(layout)]
    assert data == [(data[0][0], rank // columns, replicas * shards) for rank in range(len(data))]


def test_process_groups_of_one_job_are_separate_learners_with_one_final_model(found: Found) -> None:
    parts = found("three-learners")
    assert_mentions(parts.pop(3)["error"], "SettingError", "process_group", "new_group()")
    assert [part["name"] for part in parts] == ["job", *["job-rank1"] * 2, *["job-rank4"] * 4]
    for part in parts:
        assert part["tokens"] == next(batches()).numel()
        assert_close(part["model"], parts[0]["model"], rtol=0, atol=0)
        assert not torch.equal(part["model"]["fused.weight"], part["before"]["fused.weight"])


def test_strided_shards_of_a_process_group_are_saved_in_the_right_order(found: Found) -> None:
    part = found("three-learners")[4]
    assert_close(dict(part["saved"]), part["model"], rtol=0, atol=0)


def test_a_run_admits_its_base_in_strided_shards_and_refuses_a_changed_one(found: Found) -> None:
    for whole, strided, changed in found("frozen-base"):
        assert whole == strided == "no error"
        assert changed.startswith("Refused")
        assert "fused.weight" in changed


@pytest.mark.parametrize(("how", "steps"), [("length", 6), ("finish", 2), ("stop", 2), ("uneven", 4)])
def test_a_mesh_sets_the_length_of_a_run_and_ends_it(found: Found, how: str, steps: int) -> None:
    parts, initial = found(f"end-{how}"), mesh_layouts.Model()
    for part in parts:
        assert part["end"] == (True, 6, steps)
        assert_close(part["model"], parts[0]["model"], rtol=0, atol=0)
        for name, values in initial.named_parameters():
            assert torch.equal(part["model"][name], values) is not values.requires_grad, name


def test_a_model_that_spans_different_ranks_than_the_learner_is_refused(found: Found) -> None:
    rank_list = re.compile(r"\[[\d, ]+\]")
    for ddp, tp, wider, hidden in found("wrong-groups"):
        assert_mentions(ddp, "SettingError", "process_group")
        assert rank_list.findall(ddp) == ["[0, 1]", "[0, 1, 2, 3]"], "the model's ranks, then the learner's"
        assert tp == ddp
        of_model, of_learner = rank_list.findall(wider)
        assert of_model == "[0, 1, 2, 3]" != of_learner
        assert_mentions(hidden, "SettingError", "DistributedDataParallel", "fully_shard")


def test_the_hash_of_a_base_does_not_depend_on_its_sharding(found: Found) -> None:
    for (whole,), *sharded in found("base-digests"):
        assert sharded == [[whole]] * 3
