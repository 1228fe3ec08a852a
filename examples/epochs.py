"""A loop of three epochs, which all learners share. Start its run without --steps."""

import math

import decoupled_diloco
import torch
from project import device, examples, new_model
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader

model = new_model()
optimizer = torch.optim.AdamW(model.parameters())
length = {"epochs": 3, "steps_per_epoch": math.ceil(len(examples) / 32), "dataset_size": len(examples)}
with decoupled_diloco.join(model, optimizer, **length) as session:
    loader = DataLoader(examples, batch_size=32, sampler=session.sampler(examples))
    while not (session.finished or session.preempted):
        for x, y in loader:
            for group in optimizer.param_groups:
                group["lr"] = session.learning_rate(lambda done: 3e-3 * (1 - done))
            loss = mse_loss(model(x.to(device)), y.to(device))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            if not session.step(tokens=len(x), loss=loss):
                break
