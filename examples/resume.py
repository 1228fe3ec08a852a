"""A loop that continues from its own checkpoint, alone or in a run. Start its run without --steps."""

from pathlib import Path

import decoupled_diloco
import torch
from project import batches, new_model
from torch.nn.functional import mse_loss

model = new_model()
optimizer = torch.optim.AdamW(model.parameters())
file = Path("checkpoint.pt")
start = 0.0
if file.exists():
    checkpoint = torch.load(file, weights_only=True)
    model.load_state_dict(checkpoint["model"])
    optimizer.load_state_dict(checkpoint["optimizer"])
    start = checkpoint["progress"]

job = decoupled_diloco.Job(steps=400, start=start)
with decoupled_diloco.join(model, optimizer, job=job, optional=True) as session:
    for [(x, y)] in session.steps(batches(session.data_seed)):
        for group in optimizer.param_groups:
            group["lr"] = session.learning_rate(lambda done: 3e-3 * (1 - done))
        loss = mse_loss(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        session.step(tokens=len(x), loss=loss)
        if session.should_checkpoint() and session.is_main_learner and not session.finished:
            with session.global_weights():
                state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
                state["progress"] = session.progress.state_dict()
                torch.save(state, file.with_suffix(".tmp"))
            file.with_suffix(".tmp").replace(file)
