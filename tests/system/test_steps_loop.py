"""The documented loop on Shards, and its one way out, on real processes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import steps_script
import torch
from decoupled_diloco.common.run.folder import RunFolder
from run import DILOCO, Process
from safetensors.torch import load_file
from steps_script import ROWS, trained
from transport import free_port
from waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

UP = ("up", "--run=it", "--no-dashboard")


def command(kind: str, ranks: int = 1) -> list[str]:
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"]
    return [sys.executable, *(torchrun if ranks > 1 else ()), steps_script.__file__, kind]


@pytest.mark.smoke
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


def test_the_hub_warns_about_different_learning_rates(tmp_path: Path) -> None:
    script = (
        "import decoupled_diloco as d, os, time, torch\n"
        "model = torch.nn.Linear(4, 4)\n"
        "optimizer = torch.optim.SGD(model.parameters(), lr=0.1 ** int(os.environ['DILOCO_COPY']))\n"
        "with d.join(model, optimizer, job=d.Job(steps=10**6)) as session:\n"
        "    while True:\n"
        "        model(torch.rand(4)).square().sum().backward(); optimizer.step(); optimizer.zero_grad()\n"
        "        session.step(tokens=1); time.sleep(0.02)"
    )
    folder = RunFolder(tmp_path / "runs/it")
    with Process(tmp_path, *UP, f"--broker-port={free_port()}", "--", sys.executable, "-c", script) as up:
        up.wait_for_output("warning: the learning rate of")
        assert up.interrupt(60) == 130
    warning = folder.summary()["warnings"]["rates_differ"]
    assert "learner-2 has peaked at 0.01 so far, but that of learner-1 at 0.1;" in warning


@pytest.mark.smoke
def test_one_command_starts_continues_and_ends_a_run(tmp_path: Path) -> None:
    up = (*UP, "--learners=1", f"--broker-port={free_port()}", "--", *command("long"))
    folder = RunFolder(tmp_path / "runs/it")
    for has_started in (folder.run_map, folder.has_merged):
        with Process(tmp_path, *up) as killed:
            wait_for(has_started, "the hub has got this far", 120)
            killed.child.kill()
        wait_for(lambda: not folder.is_served(), "its syncer is gone")
    with Process(tmp_path, *up, "--another-argument") as changed:
        assert changed.wait() == 2
        assert "different command" in changed.error_message
    with Process(tmp_path, *up) as continued:
        continued.wait_for_output("it running step")
        assert continued.output.startswith("resuming run it")
        with Process(tmp_path, "stop", "it") as stop:
            assert stop.wait() == 0, stop.output
        assert continued.wait(200) == 0, continued.output[-3000:]
    model = folder.model.read_bytes()
    with Process(tmp_path, *up) as repeated:
        assert repeated.wait() == 0
        assert "has already finished" in repeated.output
    assert folder.model.read_bytes() == model


def test_a_repeated_command_succeeds_only_once_the_script_has_saved_its_model(tmp_path: Path) -> None:
    script = (
        "import decoupled_diloco as d, os, time, torch\n"
        "model = torch.nn.Linear(4, 4)\n"
        "optimizer = torch.optim.SGD(model.parameters(), lr=0.01)\n"
        "loader = torch.utils.data.DataLoader(torch.linspace(0, 1, 320).view(-1, 4), 4)\n"
        "with d.join_epochs(model, optimizer, loader, epochs=2) as loop:\n"
        "    for epoch in loop:\n"
        "        for x in loader:\n"
        "            model(x).square().mean().backward(); optimizer.step(); optimizer.zero_grad(); time.sleep(0.02)\n"
        "time.sleep(int(os.environ.get('SAVE_SECONDS', 0)))\n"
        "torch.save(model.state_dict(), 'model.pt')"
    )
    arguments = ("--learners=1", f"--broker-port={free_port()}", "--", sys.executable, "-c", script)
    up = (*UP, *arguments)
    folder = RunFolder(tmp_path / "runs/it")
    with Process(tmp_path, *up, environment={"SAVE_SECONDS": "300"}) as preempted:
        preempted.wait_for_output("the run has finished; waiting")
        preempted.child.send_signal(signal.SIGTERM)
        assert preempted.wait() == 143
        assert "may not have saved its own results" in preempted.output
    final_weights = load_file(folder.model)

    with Process(tmp_path, *up) as retried:
        assert retried.wait() == 2
        assert "--serve-finished" in retried.error_message
    with Process(tmp_path, *UP, "--serve-finished", *arguments) as saving:
        assert saving.wait(120) == 0, saving.output[-3000:]
    torch.testing.assert_close(dict(torch.load(tmp_path / "model.pt")), final_weights, rtol=0, atol=0)

    with Process(tmp_path, *up) as repeated:
        assert repeated.wait() == 0
        assert "has already finished" in repeated.output


@pytest.mark.parametrize("launcher", [(), (*DILOCO, "learner", "--")], ids=["directly", "diloco learner"])
def test_a_script_that_finds_no_hub_prints_no_traceback(tmp_path: Path, launcher: tuple[str, ...]) -> None:
    variables = {"DILOCO_BROKER": f"tcp://127.0.0.1:{free_port()}", "DILOCO_JOIN_TIMEOUT_SECONDS": "1"}
    words = [*launcher, *command("long")]
    late = subprocess.run(words, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True, check=False)
    assert late.returncode == (3 if launcher else 1)
    assert "Traceback" not in late.stderr
    assert "the run has finished" in late.stderr.splitlines()[-1]


def test_a_script_that_survives_a_missing_hub_keeps_the_tracebacks_of_its_own_errors() -> None:
    script = (
        "import contextlib, decoupled_diloco as d, torch\n"
        "with contextlib.suppress(d.PeerLost):\n"
        f"    d.join(torch.nn.Linear(2, 2), None, address='tcp://127.0.0.1:{free_port()}')\n"
        "1 / 0"
    )
    variables = os.environ | {"DILOCO_JOIN_TIMEOUT_SECONDS": "1"}
    failed = subprocess.run([sys.executable, "-c", script], env=variables, capture_output=True, text=True, check=False)
    assert "Traceback" in failed.stderr
    assert failed.stderr.endswith("ZeroDivisionError: division by zero\n")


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
