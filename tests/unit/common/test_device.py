"""Choosing a device on a machine without a GPU. tests/gpu has the rest."""

from __future__ import annotations

import subprocess
import sys

import pytest
import torch
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.tensors.device import CPU, select_device
from facts import assert_mentions, raises_with


@pytest.mark.skipif(torch.accelerator.is_available(), reason="this machine has an accelerator")
@pytest.mark.parametrize("name", ["auto", "auto:3", "cpu"])
def test_auto_falls_back_to_the_cpu(name: str) -> None:
    assert select_device(name) == CPU


@pytest.mark.parametrize("name", ["xla", "meta"])
def test_an_unsupported_backend_is_named(name: str) -> None:
    with raises_with(SettingError, f"--device {name}", "cpu", "cuda"):
        select_device(name)


def test_a_model_on_an_unsupported_backend_cannot_join() -> None:
    """XLA is built on lazy tensors, which every PyTorch has. Their backend cannot be unloaded, so this is a script."""
    script = (
        "import decoupled_diloco, torch, torch._lazy.ts_backend as backend; backend.init();"
        "decoupled_diloco.join(torch.nn.Linear(2, 2).to('lazy'), None, address='tcp://127.0.0.1:1')"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert_mentions(done.stderr.splitlines()[-1], "SettingError", "weight", "lazy", "cuda")
