"""The suites of the evidence."""

from __future__ import annotations

from pathlib import Path

import pytest
from diloco_lab.cli.commands import run_command
from diloco_lab.experiments.catalogue import SUITES, suite
from diloco_lab.simulator.learner_lifetimes import members_of
from diloco_lab.simulator.settings import FailureModel
from diloco_lab.simulator.virtual_run import version_zero
from facts import assert_mentions


@pytest.mark.parametrize("name", sorted(SUITES))
def test_every_cell_of_a_suite_can_be_planned(name: str) -> None:
    made = suite(name)
    assert made.asks.endswith("?")
    for cell in made.cells:
        version_zero(cell.run_settings(seed=0), cell.make_task(None))
        plan, failures = cell.cluster_plan(), FailureModel(**cell.failures)
        assert len(members_of(plan, failures, 0, 10.0)) == plan.learners + plan.late


@pytest.mark.parametrize(
    ("arguments", "facts"),
    [
        (["--suite", "nonsense"], ["nonsense", "quick"]),
        (["--seeds", "-1"], ["--seeds", "0", "1000"]),
        (["--data", "nowhere.txt"], ["nowhere.txt"]),
    ],
)
def test_what_cannot_be_compared_is_one_message(
    arguments: list[str], facts: list[str], capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    assert run_command(["compare", "--out", str(tmp_path / "out"), *arguments]) == 2
    message = capsys.readouterr().err
    assert_mentions(message, *facts)
    assert message.count("\n") == 1
