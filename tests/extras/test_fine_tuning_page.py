"""The commands and the script of docs/train/fine-tuning.md, with the real weights of SmolLM2-135M."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
from decoupled_diloco.cli.commands import run_command
from decoupled_diloco.common.run.folder import RunFolder
from run import Process
from safetensors.torch import load_file
from waiting import wait_for

pytestmark = [pytest.mark.extras, pytest.mark.filterwarnings("default"), pytest.mark.timeout(3600)]

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "train" / "fine-tuning.md").read_text("utf-8")
UP, RESUME, LEARNER, EXPORT, MERGE = re.findall(r"^    diloco (.*)$", PAGE, re.MULTILINE)
(RECIPE,) = re.findall(r"cp -r /path/to/clone/(\S+) \.", PAGE)
(ASK,) = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
SECONDS = 1200


def start(command: str) -> Process:
    return Process(Path.cwd(), *shlex.split(command))


def test_the_tutorial_teaches_the_model_to_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(shutil.copytree(ROOT / RECIPE, tmp_path / "chats"))
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    run = RunFolder(Path("runs/chats").absolute())

    def has_merged() -> bool:
        return run.log("syncer").exists() and '"merged"' in run.log("syncer").read_text()

    with start(UP) as up:
        wait_for(lambda: has_merged() or up.child.poll() is not None, "the first merge", SECONDS)
        assert up.interrupt(SECONDS) == 130, up.output
    assert 0 < run.summary()["step"] < run.summary()["steps_total"]

    with start(RESUME) as up:
        up.wait_for_output("join:")
        port = run.run_map()["broker"].rpartition(":")[2]
        with start(LEARNER.replace("PORT", port)) as learner:
            assert up.wait(SECONDS) == 0, up.output
            assert learner.wait(SECONDS) == 0, learner.output
    summary = run.summary()
    assert summary["state"] == "finished"
    assert [row["tokens_merged"] > 0 for row in summary["learners"]] == [True] * 3

    script: dict[str, Any] = {}
    exec(ASK, script)  # noqa: S102
    assert capsys.readouterr().out == "Arr, 42!\n"

    assert run_command(shlex.split(EXPORT)) == run_command(shlex.split(MERGE)) == 0
    saved, exported = (load_file(f"{folder}/adapter_model.safetensors") for folder in ("adapter", "exported"))
    torch.testing.assert_close(exported, saved, rtol=0, atol=0)
    merged = transformers.AutoModelForCausalLM.from_pretrained("merged")
    assert merged.generate(**script["inputs"], max_new_tokens=10).equal(script["output"])
    shutil.rmtree("merged")  # over 500 MB, and pytest keeps its temporary folders
