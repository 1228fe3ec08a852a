"""The schedule of docs/train/step-loop.md: torch's own, computed from the run's progress."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from broker_clients import HEARTBEAT
from decoupled_diloco.learner.local_state import RAMP_STEPS
from lone_session import Lone, train
from torch import nn
from torch.optim.lr_scheduler import LambdaLR


def rates_from(t: int, state: Path) -> list[float]:
    """The learning rates of a learner that joins at step t of 100 and trains for four; its optimizer is in `state`."""
    model = nn.Linear(2, 2)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.4)
    if state.exists():
        optimizer.load_state_dict(torch.load(state))
    lone, rates = Lone(model, optimizer, t=t), []
    session = lone.session
    schedule = LambdaLR(optimizer, lambda _: session.adapter.ramp * (1 - session.progress.fraction))
    for now in range(t, t + 4):
        lone.mailbox.post_heartbeat(replace(HEARTBEAT, t=now, steps=100), 0.0)
        train(model, optimizer)
        schedule.step()
        session.step(tokens=1)
        rates.append(optimizer.param_groups[0]["lr"])
    session.abort()
    torch.save(optimizer.state_dict(), state)
    return rates


def test_a_learner_that_returns_with_its_optimizer_continues_at_the_rate_of_the_run(tmp_path: Path) -> None:
    state = tmp_path / "optimizer.pt"
    assert rates_from(0, state) == pytest.approx([0.4, 0.396, 0.392, 0.388])
    assert rates_from(50, state) == pytest.approx([0.2, 0.196, 0.192, 0.188])


def test_a_learner_with_a_new_optimizer_warms_up_to_that_rate(tmp_path: Path) -> None:
    warming = [step / RAMP_STEPS for step in (1, 2, 3, 4)]
    rates = [rate * factor for rate, factor in zip([0.2, 0.196, 0.192, 0.188], warming, strict=True)]
    assert rates_from(50, tmp_path / "optimizer.pt") == pytest.approx(rates)
