"""Base models that bitsandbytes and torchao have quantized, on the CPU.

Install both to run these tests. They are in no extra, because transformers and peft import them whenever they can.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from decoupled_diloco import join
from decoupled_diloco.common.errors import Refused
from safetensors.torch import load_file
from syncer_run import syncer_run
from torch import nn

pytestmark = [pytest.mark.extras, pytest.mark.filterwarnings("default")]


def nf4(layer: nn.Linear) -> Any:
    quantized = pytest.importorskip("bitsandbytes").nn.Linear4bit(64, 64, quant_type="nf4")
    quantized.load_state_dict(layer.state_dict())
    return quantized.to("cpu")


def llm_int8(layer: nn.Linear) -> Any:
    quantized = pytest.importorskip("bitsandbytes").nn.Linear8bitLt(64, 64, has_fp16_weights=False)
    quantized.load_state_dict(layer.state_dict())
    return quantized.to("cpu")


def tensor_subclass(layer: nn.Linear) -> Any:
    torchao = pytest.importorskip("torchao.quantization")
    torchao.quantize_(layer, torchao.Int8WeightOnlyConfig())
    return layer


@pytest.mark.parametrize("quantize", [nf4, llm_int8, tensor_subclass])
def test_a_base_that_differs_only_in_its_scales_is_refused(
    quantize: Callable[[nn.Linear], Any], tmp_path: Path
) -> None:
    def build(scale: float = 1.0) -> nn.Module:
        torch.manual_seed(0)
        layers = [nn.Linear(64, 64).requires_grad_(False) for _ in range(2)]
        layers[1].weight.mul_(scale)  # a power of two changes no quantized value
        return nn.Sequential(*map(quantize, layers)).requires_grad_(False).append(nn.Linear(64, 2))

    model = build()
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad])
    with syncer_run(tmp_path, fragments=2, overlap=1, steps=6) as run:
        join(build(), None, address=run.address).close()
        with pytest.raises(Refused, match=r" 1\.(weight|<quantization state>);.* TensorOptions\(send_frozen=True"):
            join(build(2.0), None, address=run.address)
        model(torch.ones(2, 64))  # bitsandbytes moves its state in the first forward pass
        with join(model, optimizer, address=run.address) as session:
            while not session.finished:
                model(torch.ones(2, 64)).square().sum().backward()
                optimizer.step()
                optimizer.zero_grad()
                session.step(tokens=2)
    assert set(load_file(tmp_path / "model.safetensors")) == {"2.weight", "2.bias"}
