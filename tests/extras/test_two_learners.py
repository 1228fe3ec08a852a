"""Two learners of a real run, each in a process of its own, through each adapter that is a callback."""

from __future__ import annotations

import json
import math
import multiprocessing
import signal
from pathlib import Path
from typing import Any

import pytest
from adapted import BATCH, LENGTH, KilledRows, Model, learn, learn_from_a_stream, loss
from run import check_token_ledger
from safetensors.torch import load_file
from syncer_run import syncer_run

pytestmark = [pytest.mark.extras, pytest.mark.timeout(600)]

PROCESSES = multiprocessing.get_context("forkserver")
PROCESSES.set_forkserver_preload(["transformers.trainer", "lightning.pytorch"])
STEPS, KILLED_AT = 200, 60


def train(folder: Path, library: str, steps: dict[str, float]) -> tuple[dict[str, Any], float]:
    """Train with learners that are killed after `steps`. Returns the run's summary, and the final model's loss."""
    with syncer_run(folder, steps=STEPS, sync_every=12) as run:
        all_joined = PROCESSES.Barrier(len(steps))
        learners = {
            name: PROCESSES.Process(
                target=learn, daemon=True, args=(library, run.address, name, KilledRows(seed, all_joined, most))
            )
            for seed, (name, most) in enumerate(steps.items())
        }
        for learner in learners.values():
            learner.start()
        for name, learner in learners.items():
            learner.join()
            assert learner.exitcode == (0 if steps[name] == math.inf else -signal.SIGKILL)
    model = Model()
    final = load_file(run.directory / "model.safetensors")
    model.load_state_dict({name.removeprefix("model."): tensor for name, tensor in final.items()})
    return json.loads((run.directory / "summary.json").read_text("utf-8")), loss(model)


@pytest.mark.parametrize("library", ["huggingface", "lightning"])
def test_a_killed_learner_costs_the_run_neither_its_end_nor_its_result(tmp_path: Path, library: str) -> None:
    _, undisturbed = train(tmp_path / "undisturbed", library, {"a": math.inf, "b": math.inf})
    summary, disturbed = train(tmp_path / "disturbed", library, {"a": math.inf, "b": KILLED_AT})
    assert summary["state"] == "finished"
    check_token_ledger(summary)
    for row in summary["learners"]:
        check_token_ledger(row)
        assert row["tokens_reported"] == row["local_steps"] * BATCH * LENGTH > 0
    assert summary["tokens_reported"] == sum(row["tokens_reported"] for row in summary["learners"])
    assert summary["learners"][1]["local_steps"] <= KILLED_AT
    assert disturbed == pytest.approx(undisturbed, rel=0.02)


@pytest.mark.parametrize("library", ["huggingface", "lightning"])
@pytest.mark.parametrize("count", [1, 2])
def test_the_summary_says_when_learners_read_the_same_stream(tmp_path: Path, library: str, count: int) -> None:
    with syncer_run(tmp_path, steps=60, sync_every=6, quorum=count) as run:
        all_joined = PROCESSES.Barrier(count)
        learners = [
            PROCESSES.Process(target=learn_from_a_stream, daemon=True, args=(library, run.address, name, all_joined))
            for name in "ab"[:count]
        ]
        for learner in learners:
            learner.start()
        for learner in learners:
            learner.join()
            assert learner.exitcode == 0
    warnings = json.loads((run.directory / "summary.json").read_text("utf-8"))["warnings"]
    assert ("rows_repeated" in warnings) == (count > 1)
