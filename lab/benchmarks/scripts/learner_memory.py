"""Measures a learner's extra host memory in each phase of a run, in bytes per parameter. Needs Linux.

    diloco up --learners 2 --steps 110 --sync-every 24 -- python lab/benchmarks/scripts/learner_memory.py

The steps only add noise and sleep, so the script itself holds little more than the weights. It reports the peak of
anonymous and shared memory above that before join(). Cached files do not count, because the kernel can evict them.
"""

from __future__ import annotations

import argparse
import json
import threading
import time
from pathlib import Path

import torch
from decoupled_diloco import join
from torch import nn

WIDTH = 2048
STEP_SECONDS = 0.7
EVALUATION_STEP = 20
ENDING_FRACTION = 0.93
SAMPLE_SECONDS = 0.02


def used_bytes() -> int:
    lines = Path("/proc/self/status").read_text().splitlines()
    return 1024 * sum(int(line.split()[1]) for line in lines if line.startswith(("RssAnon", "RssShmem")))


class PeakWatch:
    """Samples the memory in a thread, and keeps the peak of each phase."""

    def __init__(self) -> None:
        self.phase = "join"
        self.peak_bytes: dict[str, int] = {}
        self._base_bytes = used_bytes()
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self) -> None:
        while True:
            phase = self.phase
            self.peak_bytes[phase] = max(self.peak_bytes.get(phase, 0), used_bytes() - self._base_bytes)
            time.sleep(SAMPLE_SECONDS)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--layers", type=int, default=48, help="each has 4.2 M parameters")
    parser.add_argument("--eval-seconds", type=float, default=60.0, help="how long the first learner evaluates")
    options = parser.parse_args()

    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(options.layers)))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
    gradient = torch.randn(WIDTH, WIDTH)
    for parameter in model.parameters():
        parameter.grad = gradient

    watch = PeakWatch()
    with join(model, optimizer) as session:
        torch.manual_seed(session.data_seed)
        watch.phase = "train"
        while not session.finished:
            torch.mm(torch.randn(WIDTH, 8), torch.randn(8, WIDTH), out=gradient)
            optimizer.step()
            time.sleep(STEP_SECONDS)
            if session.local_steps == EVALUATION_STEP and session.is_main_learner:
                watch.phase = "evaluate"
                with session.global_weights():
                    time.sleep(options.eval_seconds)
                watch.phase = "after"
            if session.progress.fraction > ENDING_FRACTION:
                watch.phase = "end"
            session.step(tokens=100)

    parameters = options.layers * WIDTH**2
    print(json.dumps({phase: round(peak / parameters, 1) for phase, peak in watch.peak_bytes.items()}))


if __name__ == "__main__":
    main()
