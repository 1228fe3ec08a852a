"""The examples of a mixture of experts, post-training and image captioning, and the suite that needs an extra."""

from __future__ import annotations

import re
import shlex
import sys
from pathlib import Path

import pytest
from diloco_lab.experiments.catalogue import suite
from diloco_lab.experiments.methods import train
from run import Process

pytestmark = [pytest.mark.extras, pytest.mark.timeout(1800)]

EXAMPLES = Path(__file__).parents[2] / "examples"


def diloco(folder: Path, command: str) -> str:
    """Run a command of the examples' page in `folder`, and return its output."""
    script = f"{shlex.quote(sys.executable)} {shlex.quote(str(EXAMPLES))}/"
    with Process(folder, *shlex.split(command.replace("python examples/", script))) as process:
        assert process.wait(800) == 0, process.output
    return process.output


def results(pattern: str, output: str) -> list[float]:
    """Return the numbers that both learners printed."""
    first, second = re.findall(rf"^\[learner-\d\] {pattern} ([\d. ]+)$", output, re.MULTILINE)
    assert first == second
    return [float(number) for number in first.split()]


def test_a_mixture_of_experts_stays_balanced_and_its_export_is_fine_tuned(tmp_path: Path) -> None:
    _, section = (EXAMPLES / "README.md").read_text("utf-8").split("## Pretrain, then fine-tune")
    pretraining, _, fine_tuning = (
        diloco(tmp_path, line) for line in re.findall(r"^    diloco (.*)", section, re.MULTILINE)
    )

    assert results("held-out loss", pretraining)[0] < 2.7  # byte frequencies alone give 3.1
    for layer in range(2):  # without the balancing loss, two experts take 98% of the second layer's tokens
        assert results(f"layer {layer} expert shares", pretraining) == pytest.approx([0.25] * 4, abs=0.1)
    before, after = (results(f"{stage} loss", fine_tuning)[0] for stage in ("pretrained", "fine-tuned"))
    assert after + 0.1 < before < 3.5  # random weights give 5.5


def test_the_captions_depend_on_the_images(tmp_path: Path) -> None:
    output = diloco(tmp_path, "up --learners 2 -- python examples/image_captioning.py")
    assert results("held-out images: accuracy", output)[0] > 0.8
    assert results("shuffled images: accuracy", output)[0] < 0.2


def test_the_captioning_suite_learns_from_the_images() -> None:
    result = train(suite("image-captioning").cells[0], 1)
    assert result.metrics["shuffled_loss"] > 1.5 * result.val_b
