"""The supervisor of a Compose container, as a real process but without Docker."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from decoupled_diloco.common.process import outcome
from decoupled_diloco.launcher.container import forget_failures
from decoupled_diloco.launcher.restarts import MAX_SCRIPT_FAILURES
from waiting import wait_for

SUPERVISOR = """
import pathlib, sys
from decoupled_diloco.launcher import container
container.RETRY_SECONDS = 600
sys.exit(container.supervise(sys.argv[1:], pathlib.Path("failures"), pathlib.Path("paused")))
"""
PROLOGUE = """
import os, signal, sys
from decoupled_diloco.common.process import outcome
with open("starts", "a") as file:
    is_first = file.tell() == 0
    file.write("x")
"""
UPLOADING_LEARNER = """
import signal, sys, threading
from decoupled_diloco.common.process import outcome
def upload(*_):
    threading.Event().wait(0.5)
    open("uploaded", "w")
    sys.exit(143)
signal.signal(signal.SIGTERM, upload)
outcome.record_join()
open("ready", "w")
signal.pause()
"""


def start(folder: Path, script: str) -> subprocess.Popen[str]:
    (folder / "failures").mkdir(exist_ok=True)
    command = [sys.executable, "-c", SUPERVISOR, "learner", "--", sys.executable, "-c", PROLOGUE + script]
    return subprocess.Popen(command, cwd=folder, stderr=subprocess.PIPE, text=True)


def supervise(folder: Path, script: str) -> tuple[int, int, str]:
    """Return the exit code, how often the script has started so far, and the last line of output."""
    with start(folder, script) as supervisor:
        _, output = supervisor.communicate()
    return supervisor.returncode, len((folder / "starts").read_text()), output.splitlines()[-1]


def test_a_killed_script_is_restarted(tmp_path: Path) -> None:
    script = "outcome.record_join(); is_first and os.kill(os.getpid(), 9); outcome.record(outcome.FINISHED)"
    assert supervise(tmp_path, script)[:2] == (0, 2)


def test_a_script_that_keeps_failing_is_given_up_on(tmp_path: Path) -> None:
    code, starts, reason = supervise(tmp_path, "outcome.record_join(); sys.exit(42)")
    assert (code, starts) == (42, MAX_SCRIPT_FAILURES)
    assert "exit code 42" in reason


def test_a_script_that_exits_early_is_not_restarted(tmp_path: Path) -> None:
    code, starts, reason = supervise(tmp_path, "outcome.record_join()")
    assert (code, starts) == (1, 1)
    assert outcome.UNFINISHED.message in reason


def test_dockers_retry_only_repeats_the_reason_but_a_new_up_tries_again(tmp_path: Path) -> None:
    first = supervise(tmp_path, "sys.exit(42)")
    assert first[:2] == (42, 1)
    assert supervise(tmp_path, "sys.exit(42)") == first
    forget_failures(tmp_path / "failures")
    assert supervise(tmp_path, "sys.exit(42)")[:2] == (42, 2)


@pytest.mark.parametrize(("is_paused", "code"), [(True, 0), (False, 143)])
def test_the_exit_code_tells_a_pause_from_a_shutdown(tmp_path: Path, is_paused: bool, code: int) -> None:
    with start(tmp_path, "signal.pause()") as supervisor:
        wait_for((tmp_path / "starts").exists, "the script runs")
        if is_paused:
            (tmp_path / "paused").touch()
        supervisor.terminate()
        assert supervisor.wait() == code
    assert not any((tmp_path / "failures").iterdir())


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_a_learner_behind_a_wrapper_gets_time_to_upload(tmp_path: Path) -> None:
    (tmp_path / "learner.py").write_text(UPLOADING_LEARNER)
    wrapper = "import subprocess; subprocess.run([sys.executable, 'learner.py']); open('next-stage', 'w')"
    with start(tmp_path, wrapper) as supervisor:
        wait_for((tmp_path / "ready").exists, "the learner has joined")
        supervisor.terminate()
        assert supervisor.wait() == 143
    assert (tmp_path / "uploaded").exists()
    assert not (tmp_path / "next-stage").exists()


@pytest.mark.slow
def test_a_remote_learner_that_has_trained_is_retried_after_a_reboot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DILOCO_DIRECTORY", str(tmp_path))
    with start(tmp_path, UPLOADING_LEARNER) as supervisor:
        wait_for((tmp_path / "ready").exists, "the script has joined")
        supervisor.terminate()
    (tmp_path / "starts").unlink()
    script = "is_first and sys.exit(8); outcome.record_join(); outcome.record(outcome.FINISHED)"
    assert supervise(tmp_path, script)[:2] == (0, 2)


def test_recorded_progress_postpones_a_kill_until_it_is_stale(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(outcome.VARIABLE, str(tmp_path))
    assert not outcome.is_making_progress(tmp_path)
    outcome.record_progress()
    assert outcome.is_making_progress(tmp_path)
    (marker,) = tmp_path.iterdir()
    stale = marker.stat().st_mtime - outcome.SYNCER_STOP_SECONDS - 1
    os.utime(marker, (stale, stale))
    assert not outcome.is_making_progress(tmp_path)


@pytest.mark.parametrize(("notices", "seconds"), [([], 30), ([1], 30), ([120, 25], 125)])
def test_a_stop_waits_for_the_longest_notice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, notices: list[int], seconds: int
) -> None:
    monkeypatch.setenv(outcome.VARIABLE, str(tmp_path))
    for notice in notices:
        outcome.record_join(notice)
    assert outcome.stop_seconds(tmp_path) == seconds
