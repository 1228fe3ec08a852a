"""One rank of a learner that reads unequal shards, with an optimizer that shards its own state. Saves what it saw."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from decoupled_diloco import Shards, join
from torch.distributed import checkpoint
from waiting import pace

LENGTHS = [40, 0, 7, 150, 23]


class Sliced(torch.optim.Optimizer):
    """Each rank holds the momentum of half of a group, under the group's first parameter."""

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:  # noqa: ARG002
        for group in self.param_groups:
            gradient = torch.cat([each.grad.flatten() for each in group["params"]])
            dist.all_reduce(gradient)
            own = gradient.chunk(2)[dist.get_rank()]
            self.state[group["params"][0]].setdefault("momentum", torch.zeros_like(own)).lerp_(own, 0.1)


def main(folder: Path, address: str) -> None:
    distributed_checkpoint: Any = checkpoint
    dist.init_process_group("gloo")
    model = torch.nn.Linear(4, 4)
    optimizer = Sliced(model.parameters(), {"lr": 0.1})
    seen: dict[str, Any] = {"rows": [], "is_main": []}
    with join(model, optimizer, address=address) as session:
        shards = Shards(len(LENGTHS), lambda i: [(i, n) for n in range(LENGTHS[i])])
        for (row,) in session.steps(shards, max_passes=1):
            model(torch.randn(4)).square().sum().backward()
            optimizer.step()
            pace(0.1)
            session.step(1)
            seen["rows"].append(row)
            seen["is_main"].append(session.is_main_learner)
        if dist.get_rank() == 0:
            session.state_dict()  # must not start a collective
        distributed_checkpoint.save({"session": session}, checkpoint_id=folder / "state")
        seen["saved"] = optimizer.state.pop(model.weight)["momentum"]
        distributed_checkpoint.load({"session": session}, checkpoint_id=folder / "state")
        seen["loaded"] = optimizer.state[model.weight]["momentum"]
    torch.save(seen, folder / f"seen-{dist.get_rank()}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
