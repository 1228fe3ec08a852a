"""The README's examples/epochs.py, whose steps take a few milliseconds, against the same script alone."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from decoupled_diloco.common.run.folder import RunFolder
from facts import assert_mentions
from run import Process
from transport import free_port

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

EXAMPLES = Path(__file__).parents[2] / "examples"
LOST_WORK = "of the training was lost"
SCRIPT_OR_PROGRESS = re.compile(r"\[learner-\d\] epoch|it (is starting|\w+ step)")
SEEDED = f"""
import runpy, sys, torch

sys.path.insert(0, {str(EXAMPLES)!r})
torch.manual_seed(0)
runpy.run_path({str(EXAMPLES / "epochs.py")!r})
"""


def up(folder: Path, *options: str) -> str:
    """Run the example with two learners, and return the output."""
    (folder / "train.py").write_text(SEEDED)
    arguments = ["up", "--run=it", "--learners=2", f"--broker-port={free_port()}", *options]
    with Process(folder, *arguments, "--", sys.executable, "train.py") as process:
        assert process.wait(400) == 0, process.output
    return process.output


def final_losses(output: str) -> list[float]:
    return [float(loss) for loss in re.findall(r"epoch 19: validation loss (\S+)", output)]


@pytest.mark.smoke
def test_two_learners_merge_their_work_and_end_near_the_script_alone(tmp_path: Path) -> None:
    output = up(tmp_path)
    first, second = final_losses(output)
    (alone,) = final_losses(subprocess.check_output([sys.executable, "train.py"], cwd=tmp_path, text=True))
    summary = RunFolder(tmp_path / "runs" / "it").summary()
    assert summary["passes_total"] == 20 <= summary["passes"] < 22
    assert summary["tokens_merged"] >= 0.9 * summary["tokens_reported"]
    # The mean is under 10% above alone, but single runs vary with their timing.
    assert first == second < 1.3 * alone
    assert LOST_WORK not in output

    own_lines = [line for line in output.splitlines() if not SCRIPT_OR_PROGRESS.match(line)]
    assert len(own_lines) <= 16, output
    assert sum("2 learners share" in line for line in own_lines) == 1
    assert "the model is in runs/it/model.safetensors" in own_lines
    assert re.search(
        r"^trained 1,160 steps \(20\.\d passes over the data\) in .*, with 2 learners$", output, re.MULTILINE
    )
    assert '"event":"joined"' in (tmp_path / "runs/it/logs/learner-2.jsonl").read_text()


def test_overwriting_the_steps_during_merges_ends_with_a_warning(tmp_path: Path) -> None:
    # A merge takes at least two of the four steps in a cycle.
    assert LOST_WORK in up(tmp_path, "--adopt=overwrite", "--sync-every=4")


def test_verbose_shows_the_learners_events_and_all_metrics(tmp_path: Path) -> None:
    assert_mentions(up(tmp_path, "--verbose"), "learner joined run=it", "synchronizing every", "goodput", "traffic")
