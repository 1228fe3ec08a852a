"""A learner that stops the run early, and prints its final weights."""

from __future__ import annotations

import threading

import decoupled_diloco
import torch

if __name__ == "__main__":
    torch.set_num_threads(1)
    model = torch.nn.ModuleList(torch.nn.Linear(32, 32, bias=False) for _ in range(4))
    with decoupled_diloco.join(model, None, job=decoupled_diloco.Job(steps=1_000_000)) as session:
        while session.local_steps < 50 and session.step(tokens=100):
            threading.Event().wait(0.1)
            for parameter in model.parameters():
                parameter.detach().add_(torch.randn_like(parameter), alpha=1e-3)
        session.stop_run()
    print(f"weights={sum(parameter.sum().item() for parameter in model.parameters())}")
