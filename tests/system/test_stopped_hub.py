"""What a learner on another machine does when `diloco up` is stopped."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest
from run import FOR_EVER, MODEL, SCHEDULE, START_SECONDS, TEXT, Process
from transport import free_port


@pytest.mark.slow
def test_a_remote_learner_outlasts_sigterm_but_exits_after_ctrl_c(tmp_path: Path) -> None:
    port, key = str(free_port()), str(tmp_path / "runs" / "it" / "learner.key")
    hub = f"--run it --learners 0 --host 127.0.0.1 --broker-port {port} --wait-for 1 --steps {FOR_EVER} --no-evaluator"
    with Process(tmp_path, "up", *hub.split(), "--no-dashboard", "--data", TEXT, *MODEL, *SCHEDULE) as up:
        up.wait_for_output("the run has 0 of 1")
        access = ["--broker", f"tcp://127.0.0.1:{port}", "--key", key]
        with Process(tmp_path / "remote", "learner", *access, "--data", TEXT, "--threads", "1") as learner:
            learner.wait_for_output("joined")
            up.signal(signal.SIGTERM)
            assert up.wait(START_SECONDS) == 143, up.output
            with Process(tmp_path, "up", "--resume", "it", "--no-dashboard") as resumed:
                learner.wait_for_output("rejoined")
                assert resumed.interrupt(START_SECONDS) == 130, resumed.output
            assert learner.wait() == 9, learner.output
    assert learner.output.count("run it was stopped at its hub") == 1
    assert "uploaded this machine's remaining work" in learner.output
