"""A plain loop whose learning rate follows the run."""

import decoupled_diloco
import torch
from project import batches, new_model
from torch.nn.functional import mse_loss
from torch.optim.lr_scheduler import LambdaLR

model = new_model()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
with decoupled_diloco.join(model, optimizer, loss_should_fall=True) as session:
    schedule = LambdaLR(optimizer, lambda _: session.learning_rate(lambda done: 1 - done))
    for [(x, y)] in session.steps(batches(session.data_seed)):
        loss = mse_loss(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        schedule.step()
        session.step(tokens=len(x), loss=loss)
