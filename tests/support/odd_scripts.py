"""A manual syncer and models for scripts that do unusual things."""

from __future__ import annotations

from typing import Any

import torch
from decoupled_diloco.learner.session import Session
from deployment import join_deployed
from manual_syncer import ManualSyncer, settings
from torch import nn


def model_of(value: float, dtype: torch.dtype = torch.float32) -> nn.Module:
    """Three trained tensors, one bf16 and one of denormal numbers, none as long as a block; a frozen one; a buffer."""
    model = nn.Module()
    model.register_parameter("tiny", nn.Parameter(torch.full((7,), 1e-40, dtype=torch.float32, device="cpu")))
    model.register_parameter("wide", nn.Parameter(torch.full((40, 50), value, dtype=dtype, device="cpu")))
    model.register_parameter("narrow", nn.Parameter(torch.full((40,), value, dtype=torch.bfloat16, device="cpu")))
    fixed = torch.full((3,), value, dtype=torch.float32, device="cpu")
    model.register_parameter("fixed", nn.Parameter(fixed, requires_grad=False))
    model.register_buffer("mask", torch.full((2,), value, dtype=torch.float32, device="cpu"))
    return model


def syncer_at(broker: str, **changes: Any) -> ManualSyncer:
    """A run with one fragment, whose version 0 is `model_of(5.0)`."""
    return ManualSyncer(broker, settings(fragments=1, codec_up="int8", codec_down="int4", **changes), model_of(5.0))


def member(broker: str, model: nn.Module, **more: Any) -> Session:
    trained = [p for p in model.parameters() if p.requires_grad]
    return join_deployed(model, torch.optim.SGD(trained, lr=1.0), address=broker, **({"name": "me", "run": "r"} | more))


def trained_of(model: nn.Module) -> list[nn.Parameter]:
    return [p for p in model.parameters() if p.requires_grad]


def move(model: nn.Module, by: float) -> None:
    with torch.no_grad():
        for name in ("wide", "narrow"):
            model.get_parameter(name).add_(by)


def trained(model: nn.Module, optimizer: torch.optim.Optimizer, scale: float = 1.0) -> None:
    """Gradients of `scale` are added, and the optimizer steps if they are finite, as under a gradient scaler."""
    sum(p.float().sum() * scale for p in trained_of(model)).backward()  # type: ignore[union-attr]
    if scale < float("inf"):
        optimizer.step()
        optimizer.zero_grad()
