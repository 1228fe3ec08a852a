"""examples/pretrain.py reads its corpus once, whatever happens to the run."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import logged_pretraining
import numpy as np
import pytest
import torch
from decoupled_diloco.common.run.folder import RunFolder
from run import Process
from transport import free_port
from waiting import wait_for

pytestmark = [
    pytest.mark.chaos,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="the example needs PyTorch 2.9"),
]

STEPS, BATCH_SIZE, CONTEXT = 400, 64, 64
BUDGET = STEPS * BATCH_SIZE


def write_one_pass(folder: Path) -> None:
    """Write 16 shards of unequal lengths, which together hold the budget."""
    folder.mkdir()
    generator = np.random.default_rng(0)
    generator.integers(256, size=1000, dtype=np.uint16).tofile(folder / "validation.bin")
    for index, extra in enumerate(generator.permutation(range(-600, 601, 80))):
        size = (BUDGET // 16 + extra) * CONTEXT + 1
        generator.integers(256, size=size, dtype=np.uint16).tofile(folder / f"train-{index:02}.bin")


def trained(folder: Path, learner: str = "") -> list[str]:
    return [row for file in folder.glob(f"rows-{learner}*.txt") for row in file.read_text().split()]


@pytest.mark.parametrize(("ranks", "workers"), [(1, 0), (2, 2)])
def test_one_pass_survives_a_join_two_kills_and_a_pause(tmp_path: Path, ranks: int, workers: int) -> None:
    def wait_for_more(share: float) -> None:
        wanted = len(trained(tmp_path)) + share * BUDGET
        wait_for(lambda: len(trained(tmp_path)) >= wanted, "training continues", 400, pause_seconds=0.5)

    write_one_pass(tmp_path / "tokens")
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"]
    script = [logged_pretraining.__file__, f"--steps={STEPS}", f"--workers={workers}"]
    command = ["--", sys.executable, *(torchrun if ranks > 1 else ()), *script]
    port = free_port()
    with Process(tmp_path, "up", "--run=it", "--no-dashboard", "--learners=2", f"--broker-port={port}", *command) as up:
        wait_for_more(0.02)
        with Process(tmp_path, "learner", f"--broker=tcp://127.0.0.1:{port}", "--name=late", *command) as late:
            wait_for(lambda: trained(tmp_path, "late"), "the late learner trains", 400)
            wait_for_more(0.05)
            for file in tmp_path.glob("rows-learner-1-*.txt"):
                os.kill(int(file.stem.rpartition("-")[2]), signal.SIGKILL)
            wait_for_more(0.1)
            os.kill(RunFolder(tmp_path / "runs/it").run_map()["processes"]["syncer"], signal.SIGKILL)
            wait_for(lambda: "rejoined" in late.output, "the syncer is back", 400)
            wait_for_more(0.05)
            up.interrupt(120)
            late.wait()
    assert len(trained(tmp_path)) < BUDGET
    with Process(tmp_path, "up", "--resume=it", "--no-dashboard") as resumed:
        assert resumed.wait(800) == 0, resumed.output[-3000:]
    rows = trained(tmp_path)
    print(f"{BUDGET} rows, {len(rows)} trained, {len(set(rows))} distinct")
    assert len(rows) == pytest.approx(BUDGET, rel=0.03)
    assert len(set(rows)) >= 0.97 * max(len(rows), BUDGET)


def test_a_run_that_starts_from_an_earlier_step_continues_in_the_data(tmp_path: Path) -> None:
    write_one_pass(tmp_path / "tokens")
    command = ["--no-dashboard", "--", sys.executable, logged_pretraining.__file__, "--steps=100"]
    with Process(tmp_path, "up", "--run=it", *command) as up:
        wait_for(lambda: len(trained(tmp_path)) > 50 * BATCH_SIZE, "half of the job is done", 400)
        up.interrupt(120)
    step = RunFolder(tmp_path / "runs/it").summary()["step"]
    with Process(tmp_path, "up", "--run=next", f"--init=it@{step}", *command) as second:
        assert second.wait(400) == 0, second.output[-3000:]
    rows = trained(tmp_path)
    assert len(rows) == pytest.approx(100 * BATCH_SIZE, rel=0.05)
    assert len(set(rows)) >= 0.99 * len(rows)
