"""bf16 parameters with f32 master weights."""

import decoupled_diloco
import torch
from project import batches, new_model
from torch.nn.functional import mse_loss

model = new_model().bfloat16()
masters = {name: parameter.detach().float() for name, parameter in model.named_parameters()}
optimizer = torch.optim.AdamW(masters.values(), lr=1e-2)
with decoupled_diloco.join(model, optimizer, tensors=decoupled_diloco.TensorOptions(masters=masters)) as session:
    for [(x, y)] in session.steps(batches(session.data_seed)):
        loss = mse_loss(model(x.bfloat16()).float(), y)
        loss.backward()
        for name, parameter in model.named_parameters():
            masters[name].grad, parameter.grad = parameter.grad.float(), None
        optimizer.step()
        with torch.no_grad():
            for name, parameter in model.named_parameters():
                parameter.copy_(masters[name])
        session.step(tokens=len(x), loss=loss)
