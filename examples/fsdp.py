"""One learner of several processes, sharded with FSDP2. Start it with torchrun."""

import decoupled_diloco
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

dist.init_process_group()
model = nn.Sequential(nn.Linear(16, 512), nn.ReLU(), nn.Linear(512, 512), nn.ReLU(), nn.Linear(512, 1))
fully_shard(model[2])
fully_shard(model)
device = next(model.parameters()).device  # fully_shard() has moved the model to this process's GPU, if there is one
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)


def batches():
    """Endless (inputs, targets), different in each process: the model learns the sum of squares."""
    while True:
        x = torch.randn(1024, 16, device=device)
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
dist.destroy_process_group()
