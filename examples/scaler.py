"""Mixed precision in f16 with a gradient scaler."""

import decoupled_diloco
import torch
from project import batches, new_model
from torch.nn.functional import mse_loss

device = "cuda" if torch.cuda.is_available() else "cpu"
model = new_model().to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
scaler = torch.amp.GradScaler(device)
with decoupled_diloco.join(model, optimizer) as session:
    for x, y in batches(session.data_seed):
        with torch.autocast(device, dtype=torch.float16):
            loss = mse_loss(model(x.to(device)), y.to(device))
        optimizer.zero_grad()
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        if not session.step(tokens=len(x), loss=loss):
            break
