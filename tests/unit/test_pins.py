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
DECLARED = list(map(Requirement, chain(PROJECT["dependencies"], *PROJECT["optional-dependencies"].values())))
PINS = [Requirement(line) for line in (ROOT / "constraints.txt").read_text("utf-8").splitlines() if line[0] != "#"]


@pytest.mark.parametrize("python", ["3.10.0", "3.11.0", "3.12.0", "3.13.0", "3.14.0"])
def test_every_dependency_except_torch_has_one_pin_within_its_range(python: str) -> None:
    environment = {"python_full_version": python, "python_version": python.removesuffix(".0")}

    def applies(requirement: Requirement) -> bool:
        return requirement.name != "torch" and (requirement.marker is None or requirement.marker.evaluate(environment))

    pins = list(filter(applies, PINS))
    for declared in filter(applies, DECLARED):
        versions = [str(pin.specifier).removeprefix("==") for pin in pins if pin.name == declared.name]
        assert len(versions) == 1, declared
        assert all(version in declared.specifier for version in versions), declared


def test_the_dependencies_of_the_lab_are_pinned_through_the_dev_extra() -> None:
    assert set(LAB["dependencies"]) <= set(PROJECT["optional-dependencies"]["dev"])


def test_packages_whose_version_torch_dictates_are_not_pinned() -> None:
    assert [pin for pin in PINS if pin.name.startswith(("nvidia-", "cuda-", "triton", "sympy", "setuptools"))] == []


def test_only_the_linters_have_upper_bounds() -> None:
    """An upper bound makes pip downgrade a user's library, so add one only for a release that is known to fail."""
    assert {each.name for each in DECLARED for bound in each.specifier if bound.operator != ">="} == {"mypy", "ruff"}


def test_the_huggingface_extra_accepts_the_versions_that_llama_factory_installs() -> None:
    installed = {"datasets": "4.0.0", "huggingface-hub": "1.33.0", "peft": "0.18.1", "transformers": "5.6.0"}
    for declared in map(Requirement, PROJECT["optional-dependencies"]["huggingface"]):
        if declared.name != "socksio":  # LLaMA-Factory does not install it
            assert installed[declared.name] in declared.specifier, declared


def test_the_constraints_make_pins_and_the_images_have_the_same_cap_on_torch() -> None:
    (cap,) = (pin for pin in PINS if pin.name == "torch")
    (declared,) = (each for each in DECLARED if each.name == "torch")
    assert f"TESTED_TORCH := {cap}\n" in (ROOT / "Makefile").read_text("utf-8")
    assert f'"{declared},{cap.specifier}"' in (ROOT / "compose" / "Dockerfile").read_text("utf-8")
