"""The built-in tasks and the examples train on a GPU, from `diloco up` to the final model."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from decoupled_diloco.common.run.folder import RunFolder
from decoupled_diloco.common.tensors.device import device_name, select_device
from run import Process
from safetensors.torch import load_file
from simulated_gpu.controls import MODE
from syncer_run import syncer_run
from transport import free_port

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not torch.accelerator.is_available(), reason="needs a GPU"),
]
EXAMPLES = Path(__file__).parents[2] / "examples"
CORRUPT = ("nonfinite", "digest", "scale", "code")
TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")


def up(place: Path, *arguments: str) -> RunFolder:
    """Train with the default device, and check that every learner was on a GPU and every fragment was trained."""
    with Process(place, "up", "--run", "it", "--no-dashboard", "--broker-port", str(free_port()), *arguments) as run:
        assert run.wait(800) == 0, run.output
    folder = RunFolder(place / "runs/it")
    events: list[dict[str, Any]] = [json.loads(line) for line in folder.log("syncer").read_text().splitlines()]
    assert {event["device"] for event in events if event["event"] == "joined"} == {device_name(select_device("auto"))}
    assert all(folder.summary()["versions"])
    assert not [event for event in events if event["event"] == "outlier"]
    assert not [event for event in events if event["event"] == "rejected" and event["reason"] in CORRUPT]
    assert all(tensor.isfinite().all() for tensor in load_file(folder.model).values())
    return folder


def has_learned(folder: RunFolder, by_factor: float) -> bool:
    first, last = (row["val_loss"] for row in folder.evaluations() if row["size"] == "full" and row["part"] == "B")
    return bool(last < by_factor * first)


@pytest.mark.smoke
def test_the_built_in_task(tmp_path: Path) -> None:
    small = ("--width", "32", "--layers", "1", "--sequence-length", "32", "--batch-sequences", "8")
    assert has_learned(up(tmp_path, "--steps", "120", *small), 0.75)


@pytest.mark.parametrize(
    "example",
    [
        "quickstart",
        "epochs",
        "accumulation",
        "masters",
        "variants --scheduler",
        "variants --f16",
        "variants --two-optimizers",
    ],
)
def test_a_training_loop(tmp_path: Path, example: str) -> None:
    if (example, MODE) == ("variants --f16", "mps"):
        pytest.skip("GradScaler uses float64 on every device that is named cuda")
    name, *options = example.split()
    up(tmp_path, "--steps", "48", "--", sys.executable, str(EXAMPLES / f"{name}.py"), *options)


def test_fsdp2(tmp_path: Path) -> None:
    up(tmp_path, "--steps", "48", "--learners", "1", "--", *TORCHRUN, str(EXAMPLES / "fsdp.py"))


@pytest.mark.extras
@pytest.mark.parametrize("example", ["huggingface_trainer", "lightning_trainer", "accelerate_loop"])
def test_a_trainer(tmp_path: Path, example: str) -> None:
    pytest.importorskip("lightning" if example == "lightning_trainer" else "accelerate")
    up(tmp_path, "--steps", "30", "--", sys.executable, str(EXAMPLES / f"{example}.py"))


@pytest.mark.extras
@pytest.mark.filterwarnings("default")
@pytest.mark.parametrize("library", ["huggingface", "lightning"])
def test_a_trainer_divides_its_accumulation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, library: str) -> None:
    script, device = pytest.importorskip("accumulating"), select_device("auto").type
    monkeypatch.chdir(tmp_path)
    with syncer_run(tmp_path, open_length=True, fragments=1, overlap=1) as run, script.peer(run.address):
        sizes = script.train(library, run.address, lambda sizes: sizes[-1] < script.ACCUMULATION, device=device)
    assert sizes[-1] < script.ACCUMULATION


@pytest.mark.extras
def test_pretraining_and_post_training_of_a_mixture_of_experts(tmp_path: Path) -> None:
    (tmp_path / "tuned").mkdir()
    base = up(tmp_path, "--steps", "24", "--", sys.executable, str(EXAMPLES / "mixture_of_experts.py"))
    up(tmp_path / "tuned", "--steps", "24", "--", sys.executable, str(EXAMPLES / "post_training.py"), str(base.model))


@pytest.mark.extras
def test_image_captioning(tmp_path: Path) -> None:
    up(tmp_path, "--steps", "24", "--", sys.executable, str(EXAMPLES / "image_captioning.py"))


@pytest.mark.extras
@pytest.mark.parametrize("example", ["sft_lora", "text_classifier", "image_classifier"])
def test_a_pretrained_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, example: str) -> None:
    write_data = pytest.importorskip("example_data").write_data
    monkeypatch.chdir(tmp_path)
    up(tmp_path, "--", sys.executable, str(EXAMPLES / f"{example}.py"), *write_data(example))


@pytest.mark.skipif(bool(MODE), reason="torch.compile generates Triton kernels, which only a real GPU can run")
def test_a_compiled_model(tmp_path: Path) -> None:
    up(tmp_path, "--steps", "48", "--", sys.executable, str(EXAMPLES / "variants.py"), "--compile")
