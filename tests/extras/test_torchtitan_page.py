"""The example that trains a torchtitan model, run by two processes."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from transport import running_broker

pytestmark = [pytest.mark.extras, pytest.mark.timeout(600)]

SCRIPT = Path(__file__).parents[2] / "examples" / "torchtitan_llama.py"


def test_a_model_of_torchtitan_is_trained_by_a_mesh(tmp_path: Path) -> None:
    for library in ("torchtitan", "triton"):
        pytest.importorskip(library, reason="torchtitan is not installed: pip install torchtitan==0.3.0 triton")
    with running_broker() as address:
        syncer = ("-m", "decoupled_diloco.cli", "syncer", "--broker", address, "--own-model", "--steps", "30")
        torchrun = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", str(SCRIPT))
        with subprocess.Popen([sys.executable, *syncer], cwd=tmp_path) as running:
            try:
                learner = subprocess.run(
                    [sys.executable, *torchrun],
                    cwd=tmp_path,
                    capture_output=True,
                    text=True,
                    check=False,
                    env=os.environ | {"OMP_NUM_THREADS": "1", "DILOCO_BROKER": address},
                )
            finally:
                running.terminate()
    assert learner.returncode == 0, learner.stderr
    first, second = re.findall(r": loss (\d+\.\d\d)", learner.stdout)
    assert first == second, "both hold the same final weights"
    assert float(first) < 5, "it has learned: a new model begins at 8"
