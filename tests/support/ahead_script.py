"""A user's script whose host runs ahead of its simulated device. Usage: ahead_script.py LEAD STEP_SECONDS"""

from __future__ import annotations

import sys
import time
from collections import deque
from pathlib import Path

import decoupled_diloco
import torch
from simulated_gpu.controls import keep_busy
from torch import nn


def main(lead: int, step_seconds: float) -> None:
    model = nn.Sequential(*(nn.Linear(32, 32, bias=False) for _ in range(24))).cuda()
    optimizer, inputs = torch.optim.SGD(model.parameters(), lr=1e-3), torch.randn(8, 32).cuda()
    launched: deque[torch.Event] = deque()
    with decoupled_diloco.join(model, optimizer) as session:
        started_at = stepped_at = time.monotonic()
        while not session.finished:
            optimizer.zero_grad()
            torch.autograd.backward(loss := model(inputs).square().mean())
            optimizer.step()
            keep_busy(step_seconds)
            launched.append(torch.accelerator.current_stream().record_event())
            if len(launched) > lead:
                launched.popleft().synchronize()  # as when the driver's launch queue is full
            stepped_at = time.monotonic()
            session.step(tokens=8, loss=loss)
    Path(f"{session.name}.step-seconds").write_text(str((stepped_at - started_at) / session.local_steps))


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]))
