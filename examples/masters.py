"""bf16 parameters with f32 master weights."""

import os

import decoupled_diloco
import torch
from project import batches, new_model
from torch.nn.functional import mse_loss

BROKER = os.environ.get("DILOCO_BROKER", "tcp://127.0.0.1:5560")

model = new_model().bfloat16()
masters = {name: parameter.detach().float() for name, parameter in model.named_parameters()}
optimizer = torch.optim.AdamW(masters.values(), lr=1e-2)
with decoupled_diloco.join(BROKER, model, optimizer, masters=masters) as session:
    for x, y in batches(session.data_seed):
        loss = mse_loss(model(x.bfloat16()).float(), y)
        loss.backward()
        for name, parameter in model.named_parameters():
            masters[name].grad, parameter.grad = parameter.grad.float(), None
        optimizer.step()
        with torch.no_grad():
            for name, parameter in model.named_parameters():
                parameter.copy_(masters[name])
        if not session.step(tokens=len(x), loss=loss):
            break
