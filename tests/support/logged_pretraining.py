"""Runs examples/pretrain.py, and logs a checksum of each training row. learner-2 is three times as slow."""

from __future__ import annotations

import hashlib
import os
import runpy
import time
from pathlib import Path
from typing import Any

from torch import Tensor, is_grad_enabled, nn
from waiting import pace

EXAMPLE = Path(__file__).parents[2] / "examples" / "pretrain.py"
MICRO_BATCH_SECONDS = 0.05
_times = [0.0]


def log_rows(module: nn.Module, inputs: tuple[Tensor, ...]) -> Any:
    if type(module).__name__ != "GPT" or not is_grad_enabled():
        return
    name = os.environ["DILOCO_NAME"]
    with Path(f"rows-{name}-{os.getpid()}.txt").open("a") as log:
        print(*(hashlib.sha256(row.numpy().tobytes()).hexdigest()[:16] for row in inputs[0]), file=log)
    seconds = MICRO_BATCH_SECONDS * int(os.environ.get("WORLD_SIZE", "1")) * (3 if name == "learner-2" else 1)
    pace(max(0.0, _times.pop() + seconds - time.monotonic()))
    _times.append(time.monotonic())


if __name__ == "__main__":
    nn.modules.module.register_module_forward_pre_hook(log_rows)
    runpy.run_path(str(EXAMPLE), run_name="__main__")
