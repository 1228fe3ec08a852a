"""The README's examples/epochs.py, whose steps take a few milliseconds, against the same script alone."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from decoupled_diloco.common.run.folder import RunFolder
from run import Process
from transport import free_port

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

EXAMPLES = Path(__file__).parents[2] / "examples"
SEEDED = f"""
import runpy, sys, torch

sys.path.insert(0, {str(EXAMPLES)!r})
torch.manual_seed(0)
runpy.run_path({str(EXAMPLES / "epochs.py")!r})
"""


def final_losses(output: str) -> list[float]:
    return [float(loss) for loss in re.findall(r"epoch 19: validation loss (\S+)", output)]


@pytest.mark.smoke
def test_two_learners_merge_their_work_and_end_near_the_script_alone(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SEEDED)
    command = [sys.executable, "train.py"]
    (alone,) = final_losses(subprocess.check_output(command, cwd=tmp_path, text=True))
    options = ["--run=it", "--no-dashboard", "--learners=2", f"--broker-port={free_port()}"]
    with Process(tmp_path, "up", *options, "--", *command) as up:
        assert up.wait(400) == 0, up.output
    first, second = final_losses(up.output)
    summary = RunFolder(tmp_path / "runs" / "it").summary()
    assert summary["passes_total"] == 20 <= summary["passes"] < 22
    assert summary["tokens_merged"] >= 0.9 * summary["tokens_reported"]
    # The mean is under 10% above alone, but single runs vary with their timing.
    assert first == second < 1.3 * alone
