"""A learner that mostly waits, so that many fit on a small cluster. All fragments of its model have the same size."""

from __future__ import annotations

import threading

import decoupled_diloco
import torch

FRAGMENTS, STEP_SECONDS, TOKENS = 4, 0.2, 100

if __name__ == "__main__":
    torch.set_num_threads(1)
    if torch.distributed.is_torchelastic_launched():
        torch.distributed.init_process_group("gloo")
    model = torch.nn.ModuleList(torch.nn.Linear(32, 32, bias=False) for _ in range(FRAGMENTS))
    with decoupled_diloco.join(model, None, leave_on_sigterm=True) as session:
        while session.step(tokens=TOKENS):
            threading.Event().wait(STEP_SECONDS)
            for parameter in model.parameters():
                parameter.detach().add_(torch.randn_like(parameter), alpha=1e-3)
