from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import torch
from decoupled_diloco.common.errors import DilocoError
from facts import raises_with
from lone_session import Lone, train
from torch import nn


def test_only_the_thread_that_joined_may_take_a_step() -> None:
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    session = Lone(model, optimizer).session
    train(model, optimizer)
    with ThreadPoolExecutor(1, "other") as other:
        step = other.submit(session.step, 1)
        with raises_with(DilocoError, "step()", "other_0", "MainThread"):
            step.result()
    assert session.step(1)
