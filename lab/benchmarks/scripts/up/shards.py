"""Measures the cost of Shards, for a learner that joins after 90% of 1,000 shards.

    python lab/benchmarks/scripts/up/shards.py --ranks 2

A first learner reads 900 shards and leaves. A second one counts the shards that it opens before its first step, and
then mixes steps of 100 ms that take their four batches from Shards, and from a plain iterator.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from itertools import islice, repeat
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
        return range(index * SHARD_BATCHES, (index + 1) * SHARD_BATCHES)

    dist.init_process_group("gloo")
    model = torch.nn.Linear(64, 64)
    shards = decoupled_diloco.Shards(SHARDS, open_shard)
    # The extra batch in each step makes this learner leave in the middle of a shard.
    job = decoupled_diloco.Job(accumulation=SHARDS * SHARD_BATCHES // 100 // dist.get_world_size() + 1)
    with decoupled_diloco.join(model, None, job=job) as session:
        for _ in islice(session.steps(shards), 90):
            session.step(1)

    opened.clear()
    with decoupled_diloco.join(model, None, job=decoupled_diloco.Job(accumulation=ACCUMULATION)) as session:
        sources: list[Iterator[Sequence[int]]] = [session.steps(shards), repeat(range(ACCUMULATION))]
        seconds: tuple[list[float], list[float]] = [], []
        # In a random order, because merges fall on every n-th step.
        for step, source in enumerate([0, *Random(0).choices([0, 1], k=STEPS)]):
            began_at = time.perf_counter()
            for _ in next(sources[source]):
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
