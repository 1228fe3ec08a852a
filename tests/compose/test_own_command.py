"""compose.command.yaml: scripts and training tools as the learners' command."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from composed import FILE, ROOT, Project
from waiting import wait_for

pytestmark = [pytest.mark.compose, pytest.mark.timeout(1200)]

SCRIPT = """
import pathlib, socket, time
import lightning, torch

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(3)))
    def training_step(self, x, _):
        time.sleep(0.1)
        return (self.layers(x) - x).square().mean()
    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.01)

rows = torch.randn(400, 4, generator=torch.Generator().manual_seed(0))  # a shared job needs the same rows
model, trainer = Model(), lightning.Trainer(max_steps=120, logger=False, enable_checkpointing=False)
trainer.fit(model, torch.utils.data.DataLoader(rows, batch_size=4, shuffle=True))
pathlib.Path(socket.gethostname() + ".result").write_text(str(model.layers[0].weight.tolist()))
"""
SLOW_SAVER = """
import os, pathlib, sys, time
import decoupled_diloco, torch

os.environ["DILOCO_NOTICE_SECONDS"] = "120"
with decoupled_diloco.join(torch.nn.Linear(64, 64), None, leave_on_sigterm=True) as session:
    while session.step(1):
        pathlib.Path("training").touch()
        time.sleep(1)
    time.sleep(40)
    pathlib.Path("saved").touch()
sys.exit(143)
"""
EXAMPLES = Path(__file__).parents[2] / "examples"


def test_the_replicas_of_an_unchanged_script_train_one_model(place: Path, build_files: list[str]) -> None:
    (place / "train.py").write_text(SCRIPT)
    place.chmod(0o777)
    files = [FILE, "compose/compose.command.yaml", *build_files]
    variables = {"project": str(place), "command": "python train.py", "packages": "lightning", "quorum": "2"}
    with Project(small=False, files=files, **variables) as project:
        project.compose("build", "learner", seconds=600)
        project.compose("up", "--no-build", seconds=400)
        assert {each["State"]["ExitCode"] for each in project.containers()} == {0}
        summary = json.loads(project.result("summary.json"))
    assert (summary["state"], summary["steps"]) == ("finished", 120)
    first, second = (file.read_text() for file in place.glob("*.result"))
    assert first == second


def test_the_pages_recipe_fine_tunes_an_adapter(place: Path, build_files: list[str]) -> None:
    page = (ROOT / "docs" / "operate" / "compose.md").read_text("utf-8")
    (settings,) = re.findall(r"\$PWD/chats (.*) docker compose", page)
    variables = dict(word.removeprefix("DILOCO_").split("=") for word in shlex.split(settings))
    shutil.copytree(EXAMPLES / "chats", place, dirs_exist_ok=True)
    place.chmod(0o777)
    files = [FILE, "compose/compose.command.yaml", *build_files]
    with Project(small=False, files=files, project=str(place), **variables) as project:
        project.compose("build", "learner", seconds=600)
        project.compose("up", "--no-build", seconds=600)
        assert {each["State"]["ExitCode"] for each in project.containers()} == {0}
        summary = json.loads(project.result("summary.json"))
    assert summary["state"] == "finished"
    assert [row["tokens_merged"] > 0 for row in summary["learners"]] == [True, True]
    assert summary["logged"]["eval_loss"]["value"] < 0.5, "the training loss starts at about 2"
    assert (place / "adapter" / "adapter_model.safetensors").is_file()


def test_the_pretraining_example_meets_its_budget(place: Path, build_files: list[str]) -> None:
    shutil.copy(EXAMPLES / "pretrain.py", place)
    subprocess.run([sys.executable, EXAMPLES / "pretrain_data.py"], cwd=place, check=True)
    place.chmod(0o755)
    files = [FILE, "compose/compose.command.yaml", *build_files]
    with Project(small=False, files=files, project=str(place), command="python pretrain.py --steps 200") as project:
        project.compose("build", "learner", seconds=600)
        project.compose("up", "--no-build", seconds=400)
        assert {each["State"]["ExitCode"] for each in project.containers()} == {0}
        summary = json.loads(project.result("summary.json"))
    assert summary["tokens_reported"] == pytest.approx(200 * 64 * 64, rel=0.03)
    assert not summary["warnings"]


def test_a_stop_waits_for_the_scripts_notice(place: Path, build_files: list[str]) -> None:
    (place / "train.py").write_text(SLOW_SAVER)
    place.chmod(0o777)
    files = [FILE, "compose/compose.command.yaml", *build_files]
    with Project(small=False, files=files, project=str(place), command="python train.py", learners="1") as project:
        project.compose("build", "learner", seconds=600)
        project.compose("up", "--no-build", "--detach", seconds=400)
        wait_for((place / "training").exists, "the script trains", 200)
        project.compose("stop", seconds=200)
    assert (place / "saved").exists()
