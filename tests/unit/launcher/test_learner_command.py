"""`diloco learner -- COMMAND` gives a script the exit codes of the built-in learner."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest
from decoupled_diloco.cli.commands import run_command
from decoupled_diloco.common.process.outcome import FINISHED, NEVER_JOINED, UNFINISHED, Outcome, overall_outcome
from facts import assert_mentions

REFUSED, LOST = Outcome(2, "your model differs", is_error=True), Outcome(3, "rank 0 does not answer", is_error=True)


@pytest.mark.parametrize(
    ("exit_code", "outcomes", "stop_code", "expected"),
    [
        (0, [FINISHED, FINISHED], None, 0),
        (0, [FINISHED], 143, 0),
        (0, [FINISHED, LOST], None, 0),  # torchrun has restarted its workers
        (0, [REFUSED, FINISHED], None, 2),  # a shell script has ignored the failure of its second stage
        (1, [FINISHED], None, 1),  # the script failed to save its model
        (0, [UNFINISHED], 143, 143),
        (1, [UNFINISHED, LOST], 143, 143),
        (0, [UNFINISHED], None, 1),
        (0, [], None, NEVER_JOINED.exit_code),
        (1, [LOST, REFUSED], None, 2),
        (1, [UNFINISHED, LOST], None, 3),
        (137, [UNFINISHED], None, 137),
    ],
)
def test_only_a_finished_run_is_a_success(
    exit_code: int, outcomes: list[Outcome], stop_code: int | None, expected: int
) -> None:
    assert overall_outcome(exit_code, outcomes, stop_code).exit_code == expected


def test_the_error_of_join_survives_a_launcher_that_hides_it(tmp_path: Path) -> None:
    script = "import decoupled_diloco, torch; decoupled_diloco.join(torch.nn.Linear(2, 2), None)"
    launcher = ["sh", "-c", '"$@" || exit 1', "-", sys.executable, "-c", script]
    file = tmp_path / "termination-log"
    assert run_command(["--error-file", str(file), "learner", "--key", "absent.key", "--", *launcher]) == 2
    assert_mentions(file.read_text(), "absent.key", "No such file")


def test_a_script_that_exits_with_0_on_sigterm_counts_as_interrupted() -> None:
    script = "trap 'exit 0' TERM; echo ready; sleep 60 & wait"
    command = [sys.executable, "-m", "decoupled_diloco.cli", "learner", "--", "sh", "-c", script]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as learner:
        assert learner.stdout is not None
        assert learner.stdout.readline() == b"ready\n"
        learner.send_signal(signal.SIGTERM)
        assert learner.wait(30) == 143


def test_options_of_the_built_in_learner_are_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command(["learner", "--device", "cuda", "--", "true"]) == 2
    assert_mentions(capsys.readouterr().err, "--device", "built-in")


def test_timeouts_and_folders_reach_the_command(capfd: pytest.CaptureFixture[str]) -> None:
    script = "echo $DILOCO_JOIN_TIMEOUT_SECONDS $DILOCO_NOTICE_SECONDS $DILOCO_DIRECTORY"
    run_command(["learner", "--join-timeout", "5", "--notice-seconds", "0", "--dir", "out", "--", "sh", "-c", script])
    assert capfd.readouterr().out == "5.0 0.0 out\n"
