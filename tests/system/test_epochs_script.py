"""A script that keeps its loop over epochs, on real processes. The script records its own rows and rates."""

from __future__ import annotations

from pathlib import Path

import pytest
from epochs_runs import RUN_SECONDS, check_job, check_two_equal_learners, command, start
from epochs_script import EPOCHS, ROWS, visits
from run import Process
from transport import free_port
from waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.parametrize(("arguments", "ranks"), [("torch workers", 1), ("torch", 2)])
def test_two_learners_keep_the_accumulation_and_divide_the_rows(tmp_path: Path, arguments: str, ranks: int) -> None:
    check_two_equal_learners(tmp_path, arguments, ranks)


@pytest.mark.parametrize("trait", ["killed", "slow", "lagging"])
def test_the_job_survives_a_killed_or_slow_learner(tmp_path: Path, trait: str) -> None:
    with start(tmp_path, *command("torch", trait)) as up:
        assert up.wait(RUN_SECONDS) == 0, up.output
    assert len(check_job(tmp_path, finishers=2)) == (3 if trait == "killed" else 2)


def test_a_third_learner_joins_halfway(tmp_path: Path) -> None:
    port = free_port()
    with (
        start(tmp_path, *command("torch"), port=port) as up,
        Process(tmp_path, "learner", f"--broker=tcp://127.0.0.1:{port}", *command("torch", "late")) as late,
    ):
        assert up.wait(RUN_SECONDS) == 0, up.output
        assert late.wait() == 0, late.output
    assert max(log[0]["epoch"] for log in check_job(tmp_path, finishers=3)) >= EPOCHS // 2 - 1
    assert "joined_in_mid_run" in late.output


def test_an_interrupted_script_saves_no_model_and_resumes_in_its_epoch(tmp_path: Path) -> None:
    with start(tmp_path, *command("torch")) as up:
        wait_for(lambda: visits(tmp_path).total() > 1.4 * ROWS, "the second epoch is under way", RUN_SECONDS)
        assert up.interrupt(60) == 130
    assert not list(tmp_path.glob("final-*"))
    assert "work_discarded" not in up.output
    with Process(tmp_path, "up", "--resume", "it") as resumed:
        assert resumed.wait(RUN_SECONDS) == 0, resumed.output
    assert sorted(log[0]["epoch"] for log in check_job(tmp_path, finishers=2)) == [0, 0, 1, 1]
