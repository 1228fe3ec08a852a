"""The model and data that the examples share. Replace them with your own."""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

torch.set_num_threads(1)  # learners share this machine, and waiting threads spin
device = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else torch.device("cpu")
x = torch.randn(16384, 16, generator=torch.Generator().manual_seed(0))
examples = TensorDataset(x, x.square().sum(dim=1, keepdim=True))


def new_model():
    return nn.Sequential(nn.Linear(16, 512), nn.ReLU(), nn.Linear(512, 1)).to(device)


def batches(seed):
    """Endless (inputs, targets), in a different order for each seed."""
    order = torch.Generator().manual_seed(seed)
    while True:
        for inputs, targets in DataLoader(examples, batch_size=2048, shuffle=True, generator=order):
            yield inputs.to(device), targets.to(device)
