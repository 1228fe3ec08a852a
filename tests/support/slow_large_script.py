"""A user's script with a model of 32 MiB and slow steps. Each process starts from different weights."""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Mapping

import decoupled_diloco
import torch
from torch import Tensor, nn

MODEL_BYTES = 2**25
STEP_SECONDS = 2.0


def weights_hash(weights: Mapping[str, Tensor]) -> str:
    return hashlib.sha256(b"".join(weights[name].numpy().tobytes() for name in sorted(weights))).hexdigest()


def main() -> None:
    model = nn.ModuleList(nn.Linear(512, 512, bias=False) for _ in range(32))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with decoupled_diloco.join(model, optimizer) as session:
        print("the script has joined", flush=True)
        while not session.finished:
            optimizer.zero_grad()
            torch.autograd.backward([layer(torch.randn(2, 512)).square().mean() for layer in model])
            optimizer.step()
            threading.Event().wait(STEP_SECONDS)  # as if for a GPU
            session.step(tokens=2)
    print(f"final weights: {weights_hash(model.state_dict())}")


if __name__ == "__main__":
    main()
