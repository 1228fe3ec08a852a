"""A loop that accumulates gradients with accelerate."""

import decoupled_diloco
import torch
from accelerate import Accelerator
from project import batches, new_model
from torch.nn.functional import mse_loss

accelerator = Accelerator(gradient_accumulation_steps=2)
device = accelerator.device
model = new_model()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
model, optimizer = accelerator.prepare(model, optimizer)
with decoupled_diloco.join(model, optimizer) as session:
    tokens = 0
    for x, y in batches(session.data_seed + accelerator.process_index):
        with accelerator.accumulate(model):
            accelerator.backward(mse_loss(model(x.to(device)), y.to(device)))
            optimizer.step()
            optimizer.zero_grad()
        tokens += len(x)
        if accelerator.sync_gradients:
            if not session.step(tokens=tokens):
                break
            tokens = 0

x, y = next(batches(0))
print(f"loss {mse_loss(model(x.to(device)), y.to(device)).item():.4f}")
