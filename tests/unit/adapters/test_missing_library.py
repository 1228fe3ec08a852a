from __future__ import annotations

import sys
from importlib import import_module

import pytest
from child import output_of
from facts import assert_mentions, raises_with


@pytest.mark.parametrize(
    ("adapter", "libraries"), [("huggingface", ["transformers"]), ("lightning", ["lightning", "pytorch_lightning"])]
)
def test_an_adapter_without_its_library_names_the_extra_to_install(
    monkeypatch: pytest.MonkeyPatch, adapter: str, libraries: list[str]
) -> None:
    for library in libraries:
        monkeypatch.setitem(sys.modules, library, None)  # as if it were not installed
    monkeypatch.delitem(sys.modules, f"decoupled_diloco.adapters.{adapter}", raising=False)
    with raises_with(ImportError, f"{adapter} extra", "pip install"):
        import_module(f"decoupled_diloco.adapters.{adapter}")


def test_a_command_that_needs_torch_points_to_the_installation_guide() -> None:
    output = output_of(
        "sys.modules['torch'], sys.stderr = None, sys.stdout",
        "from decoupled_diloco.cli.commands import run_command",
        "assert run_command(['learner', '--broker', 'tcp://127.0.0.1:1']) == 2",
    )
    assert_mentions(output, "torch", "diloco docs first-run")
