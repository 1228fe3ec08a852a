"""Gradient accumulation: one session.step() per optimizer step."""

import os

import decoupled_diloco
import torch
from project import batches, new_model
from torch.nn.functional import mse_loss

BROKER = os.environ.get("DILOCO_BROKER", "tcp://127.0.0.1:5560")

MICRO_BATCHES = 4

model = new_model()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
with decoupled_diloco.join(BROKER, model, optimizer) as session:
    for x, y in batches(session.data_seed):
        optimizer.zero_grad()
        for micro_x, micro_y in zip(x.chunk(MICRO_BATCHES), y.chunk(MICRO_BATCHES), strict=True):
            loss = mse_loss(model(micro_x), micro_y)
            (loss / MICRO_BATCHES).backward()
        optimizer.step()
        if not session.step(tokens=len(x), loss=loss):
            break
