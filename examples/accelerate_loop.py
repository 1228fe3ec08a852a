"""A complete Accelerate script: a loader, epochs, gradient accumulation, a schedule, evaluation and saving."""

from contextlib import nullcontext

import decoupled_diloco
import torch
from accelerate import Accelerator
from project import examples, new_model
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, random_split
from transformers import get_scheduler

EPOCHS, BATCH_SIZE, ACCUMULATION, LR = 100, 1024, 2, 3e-2
accelerator = Accelerator()  # without gradient_accumulation_steps, because the session sizes each step
train, held_out = random_split(examples, [0.9, 0.1], torch.Generator().manual_seed(0))  # the same on every learner
batch_size = BATCH_SIZE * ACCUMULATION * accelerator.num_processes
job = decoupled_diloco.Job(epochs=EPOCHS, dataset_size=len(train), batch_size=batch_size, accumulation=ACCUMULATION)

model = new_model()
optimizer = torch.optim.AdamW(model.parameters(), lr=LR)
scheduler_steps = job.total_steps * accelerator.num_processes  # a prepared scheduler steps once for each process
scheduler = get_scheduler("cosine", optimizer, num_warmup_steps=20, num_training_steps=scheduler_steps)
model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(train, BATCH_SIZE, shuffle=True))


def schedule(fraction):
    """The scheduler's rate after this fraction of its own num_training_steps. It is never stepped itself."""
    return LR * scheduler.lr_lambdas[0](round(fraction * scheduler_steps))


@torch.no_grad()
def evaluate():
    x, y = (each.to(accelerator.device) for each in held_out[:])
    return mse_loss(model(x), y).item()


with decoupled_diloco.join(model, optimizer, job=job, optional=True) as session:
    for micro_batches in session.steps(loader):  # in place of the loops over epochs and batches
        for number, (x, y) in enumerate(micro_batches, 1):
            with nullcontext() if number == len(micro_batches) else accelerator.no_sync(model):
                loss = mse_loss(model(x), y)
                accelerator.backward(loss / len(micro_batches))
        for group in optimizer.param_groups:
            group["lr"] = session.learning_rate(schedule)
        optimizer.step()
        optimizer.zero_grad()
        session.step(tokens=sum(len(x) for x, _ in micro_batches), loss=loss)
        if session.should_checkpoint():
            with session.global_weights():
                session.log(eval_loss=evaluate())

print(f"loss {evaluate():.4f}")
if session.is_main_learner:
    accelerator.save_model(model, "out")
