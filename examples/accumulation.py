"""A loop over steps, whose micro-batches the learners divide. Start its run without --steps."""

import decoupled_diloco
import torch
from project import device, examples, new_model
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader

model = new_model()
optimizer = torch.optim.AdamW(model.parameters())
loader = DataLoader(examples, batch_size=512, shuffle=True)
job = decoupled_diloco.Job(epochs=50, dataset_size=len(examples), batch_size=4 * 512, accumulation=4)
with decoupled_diloco.join(model, optimizer, job=job) as session:
    for micro_batches in session.steps(loader):
        for x, y in micro_batches:
            loss = mse_loss(model(x.to(device)), y.to(device))
            (loss / len(micro_batches)).backward()
        for group in optimizer.param_groups:
            group["lr"] = session.learning_rate(lambda done: 1e-2 * (1 - done))
        optimizer.step()
        optimizer.zero_grad()
        session.step(tokens=sum(len(x) for x, _ in micro_batches), loss=loss)
