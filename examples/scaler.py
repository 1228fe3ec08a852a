"""Mixed precision in f16 with a gradient scaler."""

import decoupled_diloco
import torch
from project import batches, device, new_model
from torch.nn.functional import mse_loss

model = new_model()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
scaler = torch.amp.GradScaler(device.type)
with decoupled_diloco.join(model, optimizer) as session:
    for [(x, y)] in session.steps(batches(session.data_seed)):
        with torch.autocast(device.type, dtype=torch.float16):
            loss = mse_loss(model(x), y)
        optimizer.zero_grad()
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        session.step(tokens=len(x), loss=loss)
