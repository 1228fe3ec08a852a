"""constraints.txt agrees with pyproject.toml. If it does not, run `make pins UPGRADE=`."""

from __future__ import annotations

from itertools import chain
from pathlib import Path

import pytest
import tomli
from packaging.requirements import Requirement

ROOT = Path(__file__).parents[2]
PROJECT = tomli.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
LAB = tomli.loads((ROOT / "lab" / "pyproject.toml").read_text("utf-8"))["project"]
PINS = [Requirement(line) for line in (ROOT / "constraints.txt").read_text("utf-8").splitlines() if line[0] != "#"]


@pytest.mark.parametrize("python", ["3.11.0", "3.12.0", "3.14.0"])
def test_every_dependency_except_torch_has_one_pin_within_its_range(python: str) -> None:
    pins = [pin for pin in PINS if pin.marker is None or pin.marker.evaluate({"python_full_version": python})]
    for declared in map(Requirement, chain(PROJECT["dependencies"], *PROJECT["optional-dependencies"].values())):
        versions = [str(pin.specifier).removeprefix("==") for pin in pins if pin.name == declared.name]
        assert len(versions) == (declared.name != "torch"), declared
        assert all(version in declared.specifier for version in versions), declared


def test_the_dependencies_of_the_lab_are_pinned_through_the_dev_extra() -> None:
    assert set(LAB["dependencies"]) <= {PROJECT["name"], *PROJECT["optional-dependencies"]["dev"]}


def test_packages_whose_version_torch_dictates_are_not_pinned() -> None:
    assert [pin for pin in PINS if pin.name.startswith(("nvidia-", "cuda-", "triton", "sympy"))] == []
