"""Common variants of a training loop. Select one with its option."""

import argparse

import decoupled_diloco
import torch
from project import batches, device, new_model
from torch.nn.functional import mse_loss
from torch.optim.lr_scheduler import LambdaLR

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--scheduler", action="store_true", help="decay the learning rate as the run progresses")
parser.add_argument("--f16", action="store_true", help="train in mixed precision, with a gradient scaler")
parser.add_argument("--two-optimizers", action="store_true", help="use SGD for matrices and AdamW for vectors")
parser.add_argument("--compile", action="store_true", help="use torch.compile, which needs a C++ compiler")
args = parser.parse_args()

model = torch.compile(new_model()) if args.compile else new_model()
if args.two_optimizers:
    matrices = [parameter for parameter in model.parameters() if parameter.ndim == 2]
    vectors = [parameter for parameter in model.parameters() if parameter.ndim < 2]
    optimizers = [
        torch.optim.SGD(matrices, lr=1e-3, momentum=0.9, nesterov=True),
        torch.optim.AdamW(vectors, lr=1e-2, weight_decay=0),
    ]
else:
    optimizers = [torch.optim.AdamW(model.parameters(), lr=1e-2)]
scaler = torch.amp.GradScaler(device.type, enabled=args.f16)

with decoupled_diloco.join(model, optimizers, loss_should_fall=True) as session:
    schedulers = []
    if args.scheduler:
        schedulers = [LambdaLR(each, lambda _: session.learning_rate(lambda done: 1 - done)) for each in optimizers]
    for [(x, y)] in session.steps(batches(session.data_seed)):
        with torch.autocast(device.type, dtype=torch.float16, enabled=args.f16):
            loss = mse_loss(model(x), y)
        model.zero_grad()
        scaler.scale(loss).backward()
        for optimizer in optimizers:
            scaler.step(optimizer)
        scaler.update()
        for scheduler in schedulers:
            scheduler.step()
        session.step(tokens=len(x), loss=loss)  # the unscaled loss
