"""The fine-tuning examples, with real pretrained weights and tiny datasets."""

from __future__ import annotations

import json
import re
import runpy
import sys
from pathlib import Path

import pytest
import torch
from accelerate.state import AcceleratorState
from PIL import Image
from safetensors.torch import load_file
from syncer_run import syncer_run
from waiting import wait_for

pytestmark = [pytest.mark.extras, pytest.mark.gpu, pytest.mark.filterwarnings("default"), pytest.mark.timeout(900)]

EXAMPLES = Path(__file__).parents[2] / "examples"


def write_data(example: str) -> list[str]:
    """Write a dataset, and return the example's arguments."""
    if example == "image_classifier":
        for row in range(20):
            folder = Path("images", ("red", "blue")[row % 2])
            folder.mkdir(parents=True, exist_ok=True)
            Image.new("RGB", (32, 32), (255 * (1 - row % 2), 4 * row, 255 * (row % 2))).save(folder / f"{row}.png")
        return ["images", "32"]
    rows: list[object] = [{"text": f"{('awful', 'great')[row % 2]} film {row}", "label": row % 2} for row in range(26)]
    if example == "sft_lora":
        turns = (("system", "Hi"), ("user", "{}?"), ("assistant", "Arr"))
        rows = [{"messages": [{"role": role, "content": text.format(row)} for role, text in turns]} for row in range(6)]
    Path("rows.jsonl").write_text("\n".join(map(json.dumps, rows)), "utf-8")
    return ["rows.jsonl"]


@pytest.mark.parametrize("example", ["sft_lora", "text_classifier", "image_classifier"])
def test_an_example_learns_and_ends_with_the_run_s_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], example: str
) -> None:
    script = EXAMPLES / f"{example}.py"
    imported, added = (line for line in script.read_text("utf-8").splitlines() if "diloco" in line.lower())
    assert imported.endswith(" import DilocoCallback")
    assert added.strip() == "callbacks=[DilocoCallback()],"

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", [str(script), *write_data(example)])
    AcceleratorState._reset_state(reset_partial_state=True)  # other tests use different settings
    torch.manual_seed(0)
    with syncer_run(tmp_path, open_length=True, checkpoint_every=0) as run:
        monkeypatch.setenv("DILOCO_BROKER", run.address)
        trained = runpy.run_path(str(script))["trainer"].model.state_dict()
        wait_for((run.directory / "model.safetensors").exists, "the final model is written")
    for name, tensor in load_file(run.directory / "model.safetensors").items():
        assert torch.equal(tensor, trained[name].cpu()), name
    before, after = map(float, re.findall(r"^(?:initial )?loss (\d+\.\d{4})$", capsys.readouterr().out, re.MULTILINE))
    assert after < before
