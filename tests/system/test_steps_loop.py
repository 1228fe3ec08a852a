"""The documented loop on Shards, and its one way out, on real processes."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import steps_script
from decoupled_diloco.common.run.folder import RunFolder
from run import Process
from steps_script import ROWS, trained
from transport import free_port
from waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

UP = ("up", "--run=it", "--no-dashboard")


def command(kind: str, ranks: int = 1) -> list[str]:
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"]
    return [sys.executable, *(torchrun if ranks > 1 else ()), steps_script.__file__, kind]


def test_loader_workers_read_each_row_once(tmp_path: Path) -> None:
    with Process(tmp_path, *UP, "--learners=2", f"--broker-port={free_port()}", "--", *command("workers")) as up:
        assert up.wait(200) == 0, up.output[-3000:]
    rows = trained(tmp_path)
    assert 0.97 * ROWS <= len(set(rows)) <= len(rows) <= 1.05 * ROWS
    assert RunFolder(tmp_path / "runs/it").summary()["distinct_rows"] >= 0.94


def test_the_loop_ends_with_the_final_model_when_the_data_does(tmp_path: Path) -> None:
    with Process(tmp_path, *UP, "--learners=2", f"--broker-port={free_port()}", "--", *command("last-pass")) as up:
        assert up.wait(200) == 0, up.output[-3000:]
    assert set(trained(tmp_path)) == set(range(ROWS))
    assert len(trained(tmp_path)) <= 1.03 * ROWS
    assert len(list(tmp_path.glob("final-*"))) == 2
    assert "work_discarded" not in up.output


def test_a_preempted_script_checkpoints_and_saves_no_final_model(tmp_path: Path) -> None:
    with Process(tmp_path, *UP, "--learners=2", f"--broker-port={free_port()}", "--", *command("long")) as up:
        wait_for(lambda: len(list(tmp_path.glob("rows-*"))) == 2, "both learners train", 120)
        assert up.interrupt() == 130
    assert len(list(tmp_path.glob("checkpoint-*"))) == 2
    assert not list(tmp_path.glob("final-*"))
    assert "did not exit in time" not in up.output


def test_a_private_site_needs_a_name_and_then_continues_at_its_place(tmp_path: Path) -> None:
    port = free_port()
    learner = ("learner", f"--broker=tcp://127.0.0.1:{port}", "--private-data")
    with Process(tmp_path, *UP, "--learners=0", "--steps=100000", f"--broker-port={port}") as up:
        with Process(tmp_path, *learner, "--", *command("long")) as nameless:
            assert nameless.wait(120) != 0
        assert "give it a fixed one" in nameless.output
        for rows in 250, 500:
            with Process(tmp_path, *learner, "--name=site", "--", *command("long")) as site:
                wait_for(lambda: len(trained(tmp_path)) >= rows, "the site trains", 120)  # noqa: B023
                site.child.terminate()
                assert site.wait() == 143
        up.interrupt()
    assert trained(tmp_path)[:500] == list(range(500))


@pytest.mark.parametrize(("kind", "ranks"), [("workers", 1), ("last-pass", 2)])
def test_without_a_run_ranks_and_workers_divide_the_shards(tmp_path: Path, kind: str, ranks: int) -> None:
    environment = os.environ | {"SECONDS_PER_BATCH": "0"}
    subprocess.run(command(kind, ranks), cwd=tmp_path, env=environment, check=True, capture_output=True)
    assert sorted(trained(tmp_path)) == list(range(ROWS))
