"""A model compiled with torch.compile. Needs a C++ compiler."""

import decoupled_diloco
import torch
from project import batches, new_model
from torch.nn.functional import mse_loss

model = torch.compile(new_model())
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
with decoupled_diloco.join(model, optimizer) as session:
    for [(x, y)] in session.steps(batches(session.data_seed)):
        loss = mse_loss(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        session.step(tokens=len(x), loss=loss)
