"""Several optimizers for one model."""

import decoupled_diloco
import torch
from project import batches, new_model
from torch.nn.functional import mse_loss

model = new_model()
matrices = [parameter for parameter in model.parameters() if parameter.ndim == 2]
vectors = [parameter for parameter in model.parameters() if parameter.ndim < 2]
optimizers = [
    torch.optim.SGD(matrices, lr=1e-3, momentum=0.9, nesterov=True),
    torch.optim.AdamW(vectors, lr=1e-2, weight_decay=0),
]
with decoupled_diloco.join(model, optimizers) as session:
    for [(x, y)] in session.steps(batches(session.data_seed)):
        loss = mse_loss(model(x), y)
        model.zero_grad()
        loss.backward()
        for optimizer in optimizers:
            optimizer.step()
        session.step(tokens=len(x), loss=loss)
