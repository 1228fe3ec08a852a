"""The commands and scripts of docs/train/fine-tuning.md, with the real weights of SmolLM2-135M."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import peft
import pytest
import transformers
from decoupled_diloco.cli.commands import run_command
from decoupled_diloco.common.errors import Refused, SettingError
from decoupled_diloco.common.run.folder import RunFolder
from decoupled_diloco.launcher.hub import REMOTE, key_file
from decoupled_diloco.recipes.catalogue import make_task
from decoupled_diloco.recipes.pretrained import fetch
from deployment import join_deployed
from torch import nn
from waiting import wait_for

pytestmark = [pytest.mark.extras, pytest.mark.filterwarnings("default"), pytest.mark.timeout(3600)]

MODEL, BASE_BYTES = "HuggingFaceTB/SmolLM2-135M-Instruct", 269e6
PAGE = (Path(__file__).parents[2] / "docs" / "train" / "fine-tuning.md").read_text("utf-8")
UP, LEARNER, SAMPLE, EXPORT, MERGE = map(shlex.split, re.findall(r"^    diloco (.*)$", PAGE, re.MULTILINE))
WRITE_DATA, LOAD_ADAPTER = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
SHORT = "--steps 24 --batch-sequences 1 --eval-sequences 4 --eval-every 600 --threads 1"
WAITS_FOR_SECOND = "--learners 1 --quorum 2 --host 127.0.0.1"


@pytest.fixture
def stack(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ExitStack]:
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, tmp_path / "merged", ignore_errors=True)
        yield stack


def start(stack: ExitStack, *command: str) -> subprocess.Popen[bytes]:
    program = [sys.executable, "-m", "decoupled_diloco.cli", *command]
    process = stack.enter_context(subprocess.Popen(program, stdout=subprocess.PIPE))
    stack.callback(process.kill)
    return process


def peak_bytes(status: str) -> int:
    return 1024 * int(re.findall(r"VmHWM:\s*(\d+)", status)[0])


def test_two_learners_fine_tune_an_adapter_that_reloads(
    stack: ExitStack, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    try:
        commit = fetch(MODEL, "", trusted=False, weights=True).name
    except SettingError as error:
        pytest.skip(str(error))
    exec(WRITE_DATA, {})  # noqa: S102
    up = start(stack, *UP, *SHORT.split(), *WAITS_FOR_SECOND.split(), "--run", "it", "--json")
    run, peaks = RunFolder(tmp_path / "runs" / "it"), []
    wait_for(lambda: run.run_map() or up.poll() is not None, "the run to start", 1200)
    address, syncer, key = run.run_map()["broker"], run.run_map()["processes"]["syncer"], key_file(run, REMOTE)
    learner = start(stack, *LEARNER, "--broker", address, "--key", str(key), "--threads", "1", "--join-timeout", "600")
    wrong = peft.get_peft_model(nn.Sequential(nn.Linear(8, 8)), peft.LoraConfig(r=4, target_modules=["0"]))
    with pytest.raises(Refused, match="use LoRA rank 8 with lora_alpha=16"):
        join_deployed(wrong, None, address=address, key=key, join_timeout_seconds=600)

    def is_over() -> bool:
        with suppress(OSError, IndexError):
            peaks.append(peak_bytes(Path(f"/proc/{syncer}/status").read_text()))
        assert not learner.poll()
        return up.poll() is not None

    wait_for(is_over, "the run to finish", 2400)
    assert (up.wait(), learner.wait()) == (0, 0)
    results = json.loads(up.communicate()[0])
    idle = "import decoupled_diloco.syncer.loop; print(open('/proc/self/status').read())"
    growth = max(peaks) - peak_bytes(subprocess.check_output([sys.executable, "-c", idle], text=True))
    assert growth < BASE_BYTES / 3
    assert [row["tokens_merged"] > 0 for row in results["learners"]] == [True, True]
    assert results["bytes_up"] + results["bytes_down"] < 30e6
    assert results["val_loss_last"] < results["val_loss_first"] - 0.05

    assert run_command([*SAMPLE, "--bytes", "3"]) == run_command(EXPORT) == run_command(MERGE) == 0
    assert re.search(r"^After 41\?\n.+\nadapter\nmerged$", capsys.readouterr().out, re.MULTILINE | re.DOTALL)
    print(f"syncer memory beyond its imports: {growth}", results)
    script: dict[str, Any] = {}
    exec(LOAD_ADAPTER, script)  # noqa: S102
    model, settings = script["model"], run.setup().task
    config = model.active_peft_config
    assert (config.base_model_name_or_path, config.revision) == (MODEL, commit)
    assert (config.r, config.target_modules) == (8, {"q_proj", "v_proj"})
    assert settings is not None
    task = make_task(settings, Path("chats.jsonl"))
    for loaded in (model, transformers.AutoModelForCausalLM.from_pretrained("merged")):
        assert task.evaluate(loaded, "B", "full", 0) == pytest.approx(results["val_loss_last"], abs=1e-4)
    with model.disable_adapter():
        assert task.evaluate(model, "B", "full", 0) == pytest.approx(results["val_loss_first"], abs=1e-4)
