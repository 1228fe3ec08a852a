"""Trainers of other libraries in the two processes of a mesh."""

from __future__ import annotations

from pathlib import Path

import mesh_trainers
import pytest
import torch
from lockstep import STEPS
from mesh_trainers import LENGTH, ROWS
from ranks import SIZE, results, run_ranks

pytestmark = [pytest.mark.extras, pytest.mark.filterwarnings("default")]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("mesh")
    run_ranks(mesh_trainers, folder)
    return folder


@pytest.mark.parametrize("way", ["huggingface", "lightning", "accelerate"])
def test_a_trainer_in_each_process_of_a_mesh_ends_with_the_run_s_model(folder: Path, way: str) -> None:
    first, second = results(folder, way)
    for part in (first, second):
        assert (part["steps"], part["tokens"]) == (STEPS + 1, (STEPS + 1) * SIZE * ROWS * LENGTH)
    for name, values in first["model"].items():
        assert torch.equal(values, second["model"][name]), name


def test_each_process_group_gets_its_own_output_directory(folder: Path) -> None:
    second = folder.parent / "_diloco" / "learner-2" / folder.name
    assert {Path(part["output"]) for part in results(folder, "groups")} == {folder, second}
