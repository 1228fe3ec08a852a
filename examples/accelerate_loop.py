"""A complete Accelerate script: a loader, epochs, gradient accumulation, a schedule, evaluation and saving."""

import math

import decoupled_diloco
import torch
from accelerate import Accelerator
from project import examples, new_model
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, random_split
from transformers import get_scheduler

EPOCHS, BATCH_SIZE, ACCUMULATION, LR = 100, 1024, 2, 3e-2
accelerator = Accelerator(gradient_accumulation_steps=ACCUMULATION)
train, held_out = random_split(examples, [0.9, 0.1], torch.Generator().manual_seed(0))  # the same on every learner
steps_per_epoch = math.ceil(len(train) / (BATCH_SIZE * ACCUMULATION * accelerator.num_processes))
steps = EPOCHS * steps_per_epoch

model = new_model()
optimizer = torch.optim.AdamW(model.parameters(), lr=LR)
scheduler = get_scheduler("cosine", optimizer, num_warmup_steps=20, num_training_steps=steps)
model, optimizer = accelerator.prepare(model, optimizer)


def schedule(fraction):
    """The scheduler's rate after this fraction of training. The scheduler itself is never stepped."""
    return LR * scheduler.lr_lambdas[0](round(fraction * steps))


@torch.no_grad()
def evaluate():
    x, y = (each.to(accelerator.device) for each in held_out[:])
    return mse_loss(model(x), y).item()


length = {"epochs": EPOCHS, "steps_per_epoch": steps_per_epoch, "dataset_size": len(train)}
with decoupled_diloco.join(model, optimizer, optional=True, **length) as session:
    sampler = session.sampler(train, split_ranks=False)  # prepare() splits the batches among the processes
    loader = accelerator.prepare(DataLoader(train, BATCH_SIZE, sampler=sampler))
    tokens = 0
    while not session.finished:  # in place of `for epoch in range(EPOCHS)`
        for x, y in loader:
            for group in optimizer.param_groups:
                group["lr"] = session.learning_rate(schedule)
            with accelerator.accumulate(model):
                loss = mse_loss(model(x), y)
                accelerator.backward(loss)
                optimizer.step()
                optimizer.zero_grad()
            tokens += len(x)
            if accelerator.sync_gradients:
                if not session.step(tokens=tokens, loss=loss):
                    break
                tokens = 0
        with session.global_weights():
            session.log(eval_loss=evaluate())

print(f"loss {evaluate():.4f}")
if session.is_main_learner:
    accelerator.save_model(model, "out")
