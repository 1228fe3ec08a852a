"""docs/operate/recovery.md: a run of `diloco up` loses its storage, and its learners save their copies of the model."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import pytest
from decoupled_diloco.common.run.folder import RunFolder
from run import FOR_EVER, START_SECONDS, Process
from transport import free_port

pytestmark = pytest.mark.slow

SCRIPT = """
import os, time, torch, decoupled_diloco
model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8))
os.environ["DILOCO_ORPHAN_TIMEOUT_SECONDS"] = "25"
with decoupled_diloco.join(model, None) as session:
    while session.step(tokens=10, loss=1.0):
        model[0].weight.data += 0.001
        time.sleep(0.02)
        if min(session.adapter.versions) == 4:
            print("has merged")
"""


def test_up_lets_its_learners_save_the_model_before_it_exits(tmp_path: Path) -> None:
    options = ["--run", "it", "--steps", str(FOR_EVER), "--no-dashboard", "--broker-port", str(free_port())]
    folder = RunFolder(tmp_path / "runs" / "it")
    with Process(tmp_path, "up", *options, "--", sys.executable, "-c", SCRIPT) as up:
        up.wait_for_output("has merged")
        os.kill(folder.run_map()["processes"]["syncer"], signal.SIGKILL)
        (folder.path / "global").rename(tmp_path / "lost")
        assert up.wait(START_SECONDS) != 0
    saved = list(tmp_path.rglob("*-orphan.safetensors"))
    assert len(saved) == 2
    last_line = up.err.read_text().splitlines()[-1]
    assert any(file.name in last_line for file in saved), last_line
