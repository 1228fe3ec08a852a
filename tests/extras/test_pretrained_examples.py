"""The fine-tuning examples, with real pretrained weights and tiny datasets."""

from __future__ import annotations

import re
import runpy
import shlex
import sys
from pathlib import Path

import pytest
import torch
from accelerate.state import AcceleratorState
from example_data import write_data
from run import Process
from safetensors.torch import load_file
from syncer_run import syncer_run
from waiting import wait_for

pytestmark = [pytest.mark.extras, pytest.mark.filterwarnings("default"), pytest.mark.timeout(900)]

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.mark.parametrize("example", ["sft_lora", "text_classifier", "image_classifier"])
def test_an_example_learns_and_ends_with_the_run_s_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], example: str
) -> None:
    script = EXAMPLES / f"{example}.py"
    imported, added = (line for line in script.read_text("utf-8").splitlines() if "diloco" in line.lower())
    assert (imported, added) == ("import decoupled_diloco", "decoupled_diloco.attach(trainer)")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", [str(script), *write_data(example)])
    AcceleratorState._reset_state(reset_partial_state=True)  # other tests use different settings
    torch.manual_seed(0)
    with syncer_run(tmp_path, open_length=True, checkpoint_every=0) as run:
        monkeypatch.setenv("DILOCO_BROKER", run.address)
        trained = runpy.run_path(str(script))["trainer"].model.state_dict()
        wait_for((run.directory / "model.safetensors").exists, "the final model is written")
    for name, tensor in load_file(run.directory / "model.safetensors").items():
        is_local_counter = name.endswith(".num_batches_tracked")  # not averaged, and unused in evaluation
        assert is_local_counter or torch.equal(tensor, trained[name].cpu()), name
    before, after = map(float, re.findall(r"^(?:initial )?loss (\d+\.\d{4})$", capsys.readouterr().out, re.MULTILINE))
    assert after < before


def test_the_published_trl_command_saves_the_merged_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=":")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    Path("examples").symlink_to(EXAMPLES)
    runpy.run_path("examples/docstrings/prepare.py")
    page = (EXAMPLES.parent / "docs/method/results.md").read_text("utf-8")
    (command,) = re.findall(r"diloco (up .* examples/docstrings/sft.yaml)", page)
    with Process(tmp_path, *shlex.split(command), "--max_steps", "4", "--eval_strategy", "no") as up:
        assert up.wait(800) == 0, up.output
    (merged,) = map(load_file, tmp_path.glob("runs/*/model.safetensors"))
    saved = load_file("docstrings-model/model.safetensors")
    assert all(torch.equal(tensor, merged[name]) for name, tensor in saved.items())
