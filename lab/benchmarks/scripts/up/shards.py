"""Measures the cost of Session.shards(), for a learner that joins after 90% of 1,000 shards.

    python lab/benchmarks/scripts/up/shards.py --ranks 2

A first learner reads 900 shards and leaves. A second one counts the shards that it opens before its first step, and
then mixes steps of 100 ms that take their four batches from shards(), and from a plain iterator.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from itertools import count, islice
from random import Random
from statistics import fmean

import decoupled_diloco
import torch
import torch.distributed as dist

SHARDS, SHARD_BATCHES, ACCUMULATION = 1000, 50, 4
STEPS, STEP_SECONDS = 300, 0.1


def learn() -> None:
    opened = []

    def open_shard(index: int) -> range:
        opened.append(index)
        return range(SHARD_BATCHES)

    dist.init_process_group("gloo")
    model = torch.nn.Linear(64, 64)
    with decoupled_diloco.join(model, None) as session:
        batches = session.shards(SHARDS, open_shard)
        for _ in range(90):
            list(islice(batches, SHARDS * SHARD_BATCHES // 100 // session.data_world_size))
            session.step(1)
        next(batches)  # leave in the middle of a shard

    opened.clear()
    with decoupled_diloco.join(model, None) as session:
        sources = [session.shards(SHARDS, open_shard), count()]
        seconds: tuple[list[float], list[float]] = [], []
        # In a random order, because merges fall on every n-th step.
        for step, source in enumerate([0, *Random(0).choices([0, 1], k=STEPS)]):
            began_at = time.perf_counter()
            for _ in islice(sources[source], ACCUMULATION):
                time.sleep(STEP_SECONDS / ACCUMULATION)
            session.step(1)
            seconds[source].append(time.perf_counter() - began_at)
            if step == 0:
                first_opened = list(opened)
        ratio = round(fmean(seconds[0]) / fmean(seconds[1]), 4)
        print(json.dumps({"rank": session.data_rank, "opened_first": first_opened, "step_time_ratio": ratio}))
        session.finish()
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", type=int, default=1)
    ranks = parser.parse_args().ranks
    up = [sys.executable, "-m", "decoupled_diloco.cli", "up", "--learners=1", "--steps=1000", "--no-dashboard"]
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={ranks}"]
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([*up, "--", *torchrun, __file__], cwd=folder, check=True)


if __name__ == "__main__":
    learn() if dist.is_torchelastic_launched() else main()
