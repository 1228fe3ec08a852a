"""`diloco up` with a script that hangs after the run has finished."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from decoupled_diloco.common.run.folder import RunFolder
from run import Process
from transport import free_port
from waiting import wait_for

pytestmark = pytest.mark.slow

SCRIPT = """
import signal, torch, decoupled_diloco
model = torch.nn.Linear(4, 4)
session = decoupled_diloco.join(model, None, job=decoupled_diloco.Job(steps=6))
session.log(lr=0.1)
while session.step(1):
    model.weight.data += 1
signal.pause()
"""


def test_the_results_are_written_and_the_script_is_named(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path / "runs" / "it")
    options = ("--run", "it", "--learners", "1", "--no-dashboard", "--broker-port", str(free_port()))
    with Process(tmp_path, "up", *options, "--", sys.executable, "-c", SCRIPT) as up:
        wait_for((folder.path / "report.html").exists, "the report is written", 120)
        assert '"state":"finished"' in (folder.path / "report.html").read_text()
        assert folder.model.exists()
        wait_for(lambda: "for learner-1 to" in " ".join(up.output.split()), "the script is named")
        up.interrupt()
    assert folder.is_finished()
