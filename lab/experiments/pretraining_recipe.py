"""The model, optimizer, schedule and text of the pretraining jobs: a current recipe, small enough for one CPU core."""

from __future__ import annotations

import math
import sysconfig
from functools import cache
from pathlib import Path
from typing import cast

import torch
from torch import Tensor, nn
from torch.nn.functional import gelu, rms_norm, scaled_dot_product_attention

CONTEXT = 32
VOCABULARY = 128
HEAD_WIDTH = 32
BLOCKS = 2
ADAM_BETAS = (0.9, 0.95)
ADAM_RATE_RATIO = 0.4
"""AdamW's learning rate for the embeddings and the head, relative to Muon's."""
MUON_MOMENTUM = 0.95
MUON_WEIGHT_DECAY = 0.05
NEWTON_SCHULZ_COEFFICIENTS = (3.4445, -4.775, 2.0315)
NEWTON_SCHULZ_STEPS = 5


def warmup_stable_decay(fraction: float) -> float:
    """Warm up for 3% of the run, and decay linearly over about the last 65%."""
    return min(fraction / 0.03, 1, 0.02 + (1 - fraction) / 0.65)


@cache
def text_windows() -> Tensor:
    """Return Python's standard library, with whitespace collapsed, as shuffled rows: int64, [rows, CONTEXT + 1]."""
    root = Path(sysconfig.get_path("stdlib"))
    skipped = {"site-packages", "encodings", "test"}
    files = sorted(file for file in root.rglob("*.py") if skipped.isdisjoint(file.relative_to(root).parts))
    text = b" ".join(b"".join(file.read_bytes() for file in files).split())
    tokens = torch.frombuffer(bytearray(text), dtype=torch.uint8) % VOCABULARY
    rows = tokens.unfold(0, CONTEXT + 1, CONTEXT)
    order = torch.randperm(len(rows), generator=torch.Generator().manual_seed(0), device="cpu")
    return rows[order].long()


def _norm(states: Tensor) -> Tensor:
    return rms_norm(states, [states.shape[-1]])


class _Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.qkv = nn.Linear(width, 3 * width, bias=False)
        self.out = nn.Linear(width, width, bias=False)
        self.up = nn.Linear(width, 4 * width, bias=False)
        self.down = nn.Linear(4 * width, width, bias=False)
        nn.init.zeros_(self.out.weight)
        nn.init.zeros_(self.down.weight)

    def forward(self, states: Tensor) -> Tensor:
        query, key, value = self.qkv(_norm(states)).unflatten(-1, (3, -1, HEAD_WIDTH)).permute(2, 0, 3, 1, 4)
        attended = scaled_dot_product_attention(_norm(query), _norm(key), value, is_causal=True)
        states = states + self.out(attended.transpose(1, 2).flatten(2))
        return cast("Tensor", states + self.down(gelu(self.up(_norm(states)))))


class Transformer(nn.Module):
    """A byte-level transformer with RMS norms and QK norm. At a width of 64, it has 116,736 parameters."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, width)
        self.positions = nn.Embedding(CONTEXT, width)
        self.blocks = nn.Sequential(*(_Block(width) for _ in range(BLOCKS)))
        self.head = nn.Linear(width, VOCABULARY, bias=False)
        nn.init.normal_(self.embedding.weight, std=0.1)
        nn.init.normal_(self.positions.weight, std=0.1)

    def forward(self, tokens: Tensor) -> Tensor:
        """Map tokens (int64, [rows, CONTEXT]) to logits (f32, [rows, CONTEXT, VOCABULARY])."""
        states = _norm(self.embedding(tokens) + self.positions.weight)
        return cast("Tensor", self.head(_norm(self.blocks(states))))


class MuonWithAdamW(torch.optim.Optimizer):
    """Muon for the blocks of a `Transformer`, and AdamW for its other parameters.

    `torch.optim.Muon` computes in bf16, which most CPUs have to emulate. This one uses f32.
    """

    def __init__(self, parameters: list[Tensor]) -> None:
        embedding, positions, *hidden, head = parameters
        super().__init__(hidden, {"lr": 0.0, "weight_decay": MUON_WEIGHT_DECAY})
        self.add_param_group({"params": [embedding, positions, head], "weight_decay": 0.0})
        per_block = len(hidden) // BLOCKS
        # The corresponding matrices of all blocks are orthogonalized as one batch.
        self._stacks = [hidden[index::per_block] for index in range(per_block)]
        self._adam = torch.optim.AdamW([embedding, positions, head], betas=ADAM_BETAS, weight_decay=0, fused=True)

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]
        lr = self.param_groups[0]["lr"]
        self._adam.param_groups[0]["lr"] = ADAM_RATE_RATIO * lr
        self._adam.state = self.state  # so that state_dict() and load_state_dict() cover AdamW's moments
        self._adam.step()
        for matrices in self._stacks:
            gradients = torch.stack([cast("Tensor", matrix.grad) for matrix in matrices])
            momentum = self.state[matrices[0]].setdefault("momentum", torch.zeros_like(gradients))
            momentum.lerp_(gradients, 1 - MUON_MOMENTUM)
            updates = _orthogonalize(gradients.lerp_(momentum, MUON_MOMENTUM))
            rows, columns = matrices[0].shape
            for matrix, update in zip(matrices, updates, strict=True):
                matrix.mul_(1 - self.param_groups[0]["weight_decay"] * lr)
                matrix.sub_(update, alpha=lr * math.sqrt(max(1, rows / columns)))


def _orthogonalize(matrices: Tensor) -> Tensor:
    """Bring the singular values of `matrices`, [count, rows, columns], close to 1 by Newton-Schulz iteration."""
    if matrices.shape[1] > matrices.shape[2]:
        return _orthogonalize(matrices.mT).mT
    a, b, c = NEWTON_SCHULZ_COEFFICIENTS
    matrices = matrices / (torch.linalg.matrix_norm(matrices, keepdim=True) + 1e-12)
    for _ in range(NEWTON_SCHULZ_STEPS):
        gram = matrices @ matrices.mT
        polynomial = torch.baddbmm(gram, gram, gram, beta=b, alpha=c)
        matrices = torch.baddbmm(matrices, polynomial, matrices, beta=a)
    return matrices
