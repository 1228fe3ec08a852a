"""Gradient accumulation, which the learners divide among themselves. Start its run without --steps."""

import math

import decoupled_diloco
import torch
from project import device, examples, new_model
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader

BATCH_SIZE, ACCUMULATION = 512, 4

model = new_model()
optimizer = torch.optim.AdamW(model.parameters())
steps_per_epoch = math.ceil(len(examples) / (BATCH_SIZE * ACCUMULATION))
length = {"epochs": 50, "steps_per_epoch": steps_per_epoch, "dataset_size": len(examples)}
with decoupled_diloco.join(model, optimizer, accumulation_steps=ACCUMULATION, **length) as session:
    loader, tokens = DataLoader(examples, BATCH_SIZE, sampler=session.sampler(examples)), 0
    while not session.finished:
        for index, (x, y) in enumerate(loader):
            accumulation = session.accumulation_steps(index)
            loss = mse_loss(model(x.to(device)), y.to(device))
            (loss / accumulation).backward()
            tokens += len(x)
            if (index + 1) % accumulation == 0 or index + 1 == len(loader):
                for group in optimizer.param_groups:
                    group["lr"] = session.learning_rate(lambda done: 1e-2 * (1 - done))
                optimizer.step()
                optimizer.zero_grad()
                if not session.step(tokens=tokens, loss=loss):
                    break
                tokens = 0
