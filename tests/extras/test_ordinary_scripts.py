"""Two real learners run scripts that need whole batches or stop early, through both Trainers and join_epochs()."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import pytest
from run import Process
from transport import free_port

pytestmark = [pytest.mark.extras, pytest.mark.timeout(600)]

SCRIPT = Path(__file__).parents[1] / "support" / "ordinary_script.py"
BATCH = 16
JOB_ROWS = 6 * 60 * BATCH


def up(folder: Path, api: str, habit: str, *options: str) -> tuple[str, list[dict[str, Any]]]:
    """Return the output of a run, and what each of its learners has recorded."""
    arguments = ["up", "--run=it", "--no-dashboard", "--learners=2", f"--broker-port={free_port()}", *options]
    with Process(folder, *arguments, "--", sys.executable, str(SCRIPT), api, habit) as process:
        assert process.wait(400) == 0, process.output
    return process.output, [json.loads((folder / f"learner-{number}.json").read_text()) for number in (1, 2)]


@pytest.mark.parametrize(
    ("api", "habit", "reason"),
    [
        ("huggingface", "weights", "the loss is a mean with class weights"),
        ("huggingface", "negatives", "the loss compares the rows of a batch"),
        ("lightning", "skip", "the script skips smaller batches"),
        ("epochs", "skip", "the script skips smaller batches"),
        ("epochs", "break", "the script skips smaller batches"),
        ("epochs", "negatives", "the loss compares the rows of a batch"),
    ],
)
def test_a_script_that_needs_whole_batches_gets_them(tmp_path: Path, api: str, habit: str, reason: str) -> None:
    output, records = up(tmp_path, api, habit)
    assert output.count(f"the run has stopped dividing rows, because {reason}") == 1
    assert "each of 2 learners now takes about 180 steps" in output
    for record in records:
        assert set(record["sizes"][40:]) == {BATCH}
    assert sum(sum(record["sizes"]) for record in records) >= 0.9 * JOB_ROWS


@pytest.mark.parametrize("api", ["huggingface", "lightning", "epochs"])
def test_each_validation_improves_although_the_sync_interval_spans_several_epochs(tmp_path: Path, api: str) -> None:
    output, records = up(tmp_path, api, "plain", "--sync-every=400")
    assert "stopped dividing rows" not in output
    for record in records:
        first, second, third, *_ = record["losses"]
        assert first > second > third
