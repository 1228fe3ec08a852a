"""The launchers of a script never import torch, which would delay the script by seconds."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from transport import free_port

EXAMPLE = Path(__file__).parents[2] / "examples" / "quickstart.py"
LAUNCHER = """
import sys
from decoupled_diloco.cli.commands import run_command
code = run_command(sys.argv[1:])
print("exit code", code, "with torch" if "torch" in sys.modules else "without torch")
"""


def launch(place: Path, *arguments: str) -> subprocess.Popen[str]:
    environment = dict(os.environ)
    has_gpu_driver = any(Path("/dev", name).exists() for name in ("nvidiactl", "kfd", "dxg"))
    if not has_gpu_driver:  # the launcher then counts the GPUs itself
        environment.pop("CUDA_VISIBLE_DEVICES", None)
    command = [sys.executable, "-c", LAUNCHER, *arguments, "--", sys.executable, str(EXAMPLE)]
    return subprocess.Popen(command, cwd=place, env=environment, stdout=subprocess.PIPE, text=True)


def test_up_and_learner_run_a_script_to_its_end_without_torch(tmp_path: Path) -> None:
    port = free_port()
    options = ["--learners=1", "--wait-for=2", "--steps=12", "--no-dashboard", f"--broker-port={port}"]
    launchers = [
        launch(tmp_path, "up", *options),
        launch(tmp_path, "learner", f"--broker=tcp://127.0.0.1:{port}", "--join-timeout=300"),
    ]
    try:
        for launcher in launchers:
            output, _ = launcher.communicate(timeout=400)
            assert output.splitlines()[-1] == "exit code 0 without torch", output
    finally:
        for launcher in launchers:
            launcher.kill()
            launcher.communicate()
