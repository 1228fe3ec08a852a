"""Gradient accumulation: one session.step() per optimizer step."""

import decoupled_diloco
import torch
from project import batches, new_model
from torch.nn.functional import mse_loss

MICRO_BATCHES = 4

model = new_model()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
with decoupled_diloco.join(model, optimizer) as session:
    for x, y in batches(session.data_seed):
        optimizer.zero_grad()
        for micro_x, micro_y in zip(x.chunk(MICRO_BATCHES), y.chunk(MICRO_BATCHES), strict=True):
            loss = mse_loss(model(micro_x), micro_y)
            (loss / MICRO_BATCHES).backward()
        optimizer.step()
        if not session.step(tokens=len(x), loss=loss):
            break
