"""The smallest Llama 3 of torchtitan 0.3.0, sharded with FSDP2. Start it with torchrun."""

import decoupled_diloco
import torch
import torch.distributed as dist
from project import device
from torch import nn
from torch.distributed.fsdp import fully_shard
from torchtitan.models.common import ScaledDotProductAttention
from torchtitan.models.llama3 import model_registry

dist.init_process_group()
config = model_registry("debugmodel").model
for layer in config.layers:
    layer.attention.inner_attention = ScaledDotProductAttention.Config()  # the default needs a GPU
with torch.device("meta"):
    model = config.build()
for layer in model.layers.values():
    fully_shard(layer)
fully_shard(model)
model.to_empty(device=device)
with torch.no_grad():
    model.init_weights()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)


def batches():
    """Endless rows of tokens: the model learns to count from any number."""
    while True:
        yield (torch.randint(0, 1000, (8, 1)) + torch.arange(33)).to(device)


def loss_of(tokens):
    return nn.functional.cross_entropy(model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten())


with decoupled_diloco.join(model, optimizer, loss_should_fall=True) as session:
    for [tokens] in session.steps(batches()):
        loss = loss_of(tokens)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        session.step(tokens=8 * 32, loss=loss)

torch.manual_seed(0)  # the same test batch on every learner
print(f"{session.name}: loss {loss_of(next(batches())).item():.2f}")
dist.destroy_process_group()
