"""A self-contained training loop that joins a run."""

import decoupled_diloco
import torch
from torch import nn

torch.set_num_threads(1)  # learners share this machine, and waiting threads spin
device = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else torch.device("cpu")
model = nn.Sequential(nn.Linear(16, 512), nn.ReLU(), nn.Linear(512, 512), nn.ReLU(), nn.Linear(512, 1)).to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)


def batches():
    """Endless (inputs, targets): the model learns the sum of squares."""
    while True:
        x = torch.randn(2048, 16, device=device)
        yield x, x.square().sum(dim=1, keepdim=True)


with decoupled_diloco.join(model, optimizer, loss_should_fall=True) as session:
    for [(x, y)] in session.steps(batches()):
        loss = nn.functional.mse_loss(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        session.step(tokens=len(x), loss=loss)

torch.manual_seed(0)  # the same test batch on every learner, since all hold the same final weights
x, y = next(batches())
print(f"{session.name}: loss {nn.functional.mse_loss(model(x), y).item():.2f}")
