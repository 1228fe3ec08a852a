"""A model with tensors of all kinds."""

from __future__ import annotations

import torch
from torch import nn


class Tied(nn.Module):
    """Embedding and head are one tensor; there is a frozen part, and buffers of three sorts."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(11, 8)
        self.norm = nn.BatchNorm1d(8)
        self.body = nn.Linear(8, 8)
        self.old = nn.Linear(8, 3)
        self.head = nn.Linear(8, 11, bias=False)
        self.head.weight = self.embed.weight
        self.old.requires_grad_(requires_grad=False)
        self.register_buffer("scratch", torch.ones(3), persistent=False)
        self.register_buffer("seen", torch.tensor([True, False]))
