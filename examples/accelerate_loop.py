"""A complete Accelerate script: a loader, epochs, gradient accumulation, a schedule, evaluation and saving."""

import math

import decoupled_diloco
import torch
from accelerate import Accelerator
from project import examples, new_model
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, random_split
from transformers import get_scheduler

EPOCHS, BATCH_SIZE, ACCUMULATION, LR = 50, 512, 2, 3e-2
accelerator = Accelerator(gradient_accumulation_steps=ACCUMULATION)
train, held_out = random_split(examples, [0.9, 0.1], torch.Generator().manual_seed(0))  # the same on every learner
loader = DataLoader(train, BATCH_SIZE, shuffle=True)
model = new_model()
optimizer = torch.optim.AdamW(model.parameters(), lr=LR)
steps = EPOCHS * math.ceil(len(loader) / ACCUMULATION)
scheduler = get_scheduler("cosine", optimizer, num_warmup_steps=20, num_training_steps=steps)
model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)


@torch.no_grad()
def evaluate():
    x, y = (each.to(accelerator.device) for each in held_out[:])
    return mse_loss(model(x), y).item()


with decoupled_diloco.join_epochs(model, optimizer, loader, scheduler, epochs=EPOCHS) as loop:
    for _ in loop:
        for x, y in loader:
            with accelerator.accumulate(model):
                accelerator.backward(mse_loss(model(x), y))
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
        loop.log(eval_loss=evaluate())

print(f"loss {evaluate():.4f}")
if loop.is_main_learner:
    accelerator.save_model(model, "out")
