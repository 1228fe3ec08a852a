"""A loop of three epochs, which all learners share. Start its run without --steps."""

import decoupled_diloco
import torch
from project import device, examples, new_model
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader

model = new_model()
optimizer = torch.optim.AdamW(model.parameters())
loader = DataLoader(examples, batch_size=32, shuffle=True)
job = decoupled_diloco.Job(epochs=3, dataset_size=len(examples), batch_size=32)
with decoupled_diloco.join(model, optimizer, job=job) as session:
    for [(x, y)] in session.steps(loader):
        for group in optimizer.param_groups:
            group["lr"] = session.learning_rate(lambda done: 3e-3 * (1 - done))
        loss = mse_loss(model(x.to(device)), y.to(device))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        session.step(tokens=len(x), loss=loss)
