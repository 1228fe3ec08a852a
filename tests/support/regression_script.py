"""A user's script: fits a small network, and logs evaluations. Usage: regression_script.py [STEP_AT_WHICH_IT_BREAKS]"""

from __future__ import annotations

import sys
import threading

import decoupled_diloco
import torch
from torch import Tensor, nn
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, TensorDataset

STEPS, STEP_SECONDS = 240, 0.02


def new_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 1))


def loss_on(model: nn.Module, generator: torch.Generator) -> Tensor:
    inputs = torch.randn(256, 8, generator=generator)
    return mse_loss(model(inputs), inputs.sum(1, keepdim=True))


def evaluate(model: nn.Module) -> float:
    with torch.no_grad():
        return float(loss_on(model, torch.Generator().manual_seed(0)))


def main(breaks_at: int) -> None:
    model = new_model()
    optimizer = torch.optim.Adam(model.parameters())
    with decoupled_diloco.join(model, optimizer, job=decoupled_diloco.Job(steps=STEPS)) as session:
        print(f"starts at step {session.progress.step} with loss {evaluate(model)}")
        generator, is_running = torch.Generator().manual_seed(session.data_seed), True
        # As in most scripts, a worker process is involved, which a signal to the process group kills.
        batches = iter(DataLoader(TensorDataset(torch.zeros(10**6)), num_workers=1))
        while is_running:
            next(batches)
            is_broken = session.progress.step >= breaks_at
            optimizer.param_groups[0].update(lr=1e-2 if is_broken else 3e-3, maximize=is_broken)
            optimizer.zero_grad()
            torch.autograd.backward(loss := loss_on(model, generator))
            optimizer.step()
            threading.Event().wait(STEP_SECONDS)  # as if for a GPU
            is_running = session.step(tokens=256, loss=loss)
            if session.local_steps % 20 == 0 or not is_running:
                with session.global_weights():
                    session.log(eval_loss=evaluate(model))
    print("the script has reached its end")


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else 10**9)
