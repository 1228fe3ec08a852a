"""The training script of the soak benchmark. Two copies train throughout, and the third keeps joining under new names.

The model is tiny and the steps mostly sleep, so that the syncer's time goes into bookkeeping rather than arithmetic.
"""

from __future__ import annotations

import itertools
import math
import multiprocessing
import os
import signal
import sys
import time

import torch
from decoupled_diloco import join
from torch import nn

VISITING_COPY = "3"
CRASH_EVERY = 10
"""One visit in this many ends with SIGKILL, because the syncer keeps lost learners longer than those that leave."""
STEP_SECONDS = 0.1
LOG_EVERY_STEPS = 500
BATCH_ROWS = 16


def train(name: str | None = None, steps: float = math.inf, *, crashes: bool = False) -> bool:
    """Join the run, and train for at most `steps` steps. Return whether the run continues."""
    torch.manual_seed(0)
    teacher = torch.randn(16, 16)
    model = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 16))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with join(model, optimizer, name=name) as session:
        torch.manual_seed(session.data_seed)
        while session.local_steps < steps:
            inputs = torch.randn(BATCH_ROWS, 16)
            loss = (model(inputs) - (inputs @ teacher).tanh()).square().mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            time.sleep(STEP_SECONDS)
            if not session.step(tokens=BATCH_ROWS, loss=loss):
                return False
            if session.local_steps % LOG_EVERY_STEPS == 0:
                session.log(eval_loss=loss.item())
        if crashes:
            os.kill(os.getpid(), signal.SIGKILL)
    return True


def visit_repeatedly(steps: int) -> None:
    """Join and depart until the run ends. Most visits share this process, so that a leak per session adds up."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["torch._dynamo", "decoupled_diloco.learner.session"])  # these take seconds
    warm_up = context.Process()  # otherwise a short soak could end while a visitor waits for those imports
    warm_up.start()
    warm_up.join()
    for visit in itertools.count(1):
        name = f"spot-{visit}"
        if visit % CRASH_EVERY:
            is_running = train(name, steps)
        else:
            child = context.Process(target=train, args=(name, steps), kwargs={"crashes": True})
            child.start()
            child.join()
            is_running = child.exitcode == -signal.SIGKILL
            if child.exitcode and not is_running:
                sys.exit(f"{name} failed with exit code {child.exitcode}")
        if not is_running:
            return


if __name__ == "__main__":
    if os.environ["DILOCO_COPY"] == VISITING_COPY:
        visit_repeatedly(int(sys.argv[1]))
    else:
        train()
