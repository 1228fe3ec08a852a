"""Run length and early ends under `diloco up`. These tests start too many interpreters for `make test`."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest
from run import START_SECONDS, Process
from safetensors.torch import load_file
from transport import free_port

pytestmark = [pytest.mark.extras, pytest.mark.timeout(900)]

SCRIPT = """
import itertools, os, sys, time, torch, decoupled_diloco

model = torch.nn.Linear(4, 1)
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
with decoupled_diloco.join(model, None, epochs=int(sys.argv[1]), steps_per_epoch=20, join_timeout_seconds=300) as run:
    for sample in itertools.count():
        model.bias.data += 0.01
        time.sleep(0.005)
        if not run.step(tokens=1, batch=torch.tensor(sample)):
            break
sys.stdout.write(f"result {run.name} {run.may_stop} {run.local_steps} {model.bias.item()}\\n")
"""


def start(place: Path, *arguments: str) -> Process:
    (place / "train.py").write_text(SCRIPT)
    return Process(place, "up", "--run", "it", "--device", "cpu", "--broker-port", str(free_port()), *arguments)


def results(place: Path, up: Process) -> list[tuple[str, str, str]]:
    """Name, right to stop and local steps of each process that holds the final model."""
    assert up.wait(3 * START_SECONDS) == 0, up.output
    bias = load_file(place / "runs" / "it" / "model.safetensors")["bias"].item()
    return sorted(re.findall(rf"result (\S+) (\w+) (\d+) {bias}", up.output))


def test_the_ranks_of_a_lone_learner_take_exactly_the_steps_of_their_script(tmp_path: Path) -> None:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", f"--master-port={free_port()}"]
    with start(tmp_path, "--learners", "1", "--", *torchrun, "train.py", "3") as up:
        assert results(tmp_path, up) == [("learner-1", "True", "60")] * 2, up.output


def test_diloco_stop_finishes_a_run_with_keys(tmp_path: Path) -> None:
    with start(tmp_path, "--host", "127.0.0.1", "--", sys.executable, "train.py", "100000") as up:
        up.wait_for_output("trains on the same batches as learner-", 3 * START_SECONDS)
        with Process(tmp_path / "operator", "stop", str(tmp_path / "runs" / "it")) as stop:
            assert stop.wait(START_SECONDS) == 0, stop.output
        assert [row[:2] for row in results(tmp_path, up)] == [("learner-1", "True"), ("learner-2", "False")], up.output
    assert re.search(r"finished at step \d+ of 1000000;", stop.output)
