"""`diloco up -- COMMAND` with all its processes. These tests start too many interpreters for `make test`."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest
from decoupled_diloco.common.run.folder import RunFolder
from facts import assert_mentions
from run import START_SECONDS, Process, wait_until_ended
from safetensors.torch import load_file
from transport import free_port
from waiting import wait_for

pytestmark = [pytest.mark.extras, pytest.mark.timeout(900)]

SCRIPT = """
import os, time, torch, decoupled_diloco

def pause(where):
    print(f"{where} {os.getpid()}")
    while os.path.exists(f"{os.environ['DILOCO_NAME']}.{where}"):
        time.sleep(0.05)

model = torch.nn.Linear(4, 1)
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
    print(f"world {torch.distributed.get_world_size()}")
pause("loading")
os.environ["DILOCO_JOIN_TIMEOUT_SECONDS"] = "300"
with decoupled_diloco.join(model, None) as session:
    pause("training")
    while session.step(tokens=1, loss=0.25):
        model.bias.data += 0.01
        time.sleep(0.02)
pause("saving")
print("final", session.finished, model.bias.item())
if os.environ["DILOCO_COPY"] == "2":
    raise OSError("the disk is full")
"""


def test_copies_are_interrupted_resumed_and_awaited(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    folder = RunFolder(tmp_path / "runs" / "it")
    pauses = [tmp_path / f"learner-{number}.training" for number in (1, 2)]
    for pause in pauses:
        pause.touch()
    options = ["--run", "it", "--steps", "24", "--device", "cpu", "--broker-port", str(free_port())]
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", f"--master-port={free_port()}"]
    with Process(tmp_path, "up", *options, "--host", "127.0.0.1", "--", *torchrun, "train.py") as up:
        up.wait_for_output("[learner-1] training", 2 * START_SECONDS)
        up.wait_for_output("[learner-2] training")
        assert up.interrupt(120) == 130, up.output
    assert_mentions(up.output, "diloco up --resume runs/it")
    assert up.output.count("world 2") == 4
    workers = [int(pid) for pid in re.findall(r"loading (\d+)", up.output)]
    assert len(workers) == 4
    wait_until_ended(workers)

    saving, loading = pauses[0].rename(tmp_path / "learner-1.saving"), pauses[1].rename(tmp_path / "learner-2.loading")
    with Process(tmp_path, "up", "--resume", "it", "--", sys.executable, "train.py") as up:
        up.wait_for_output("the run has finished; waiting for learner-1, learner-2 to exit", 2 * START_SECONDS)
        loading.unlink()
        up.wait_for_output("[learner-2] OSError: the disk is full")
        wait_for(lambda: "syncer" not in folder.run_map()["processes"], "the syncer exits for good", START_SECONDS)
        saving.unlink()
        assert up.wait(120) == 1, up.output
    assert re.findall(r"final (.*)", up.output) == [f"True {load_file(folder.model)['bias'].item()}"] * 2
    assert_mentions(up.error_message, "saved", "learner-2", "exit code 1")
    assert "trained 24 steps" in up.output


@pytest.mark.parametrize(("module", "owner"), [("accelerate", "Accelerator"), ("lightning", "Fabric")])
def test_a_loop_that_has_not_joined_fails_at_its_first_backward_pass(tmp_path: Path, module: str, owner: str) -> None:
    code = (
        f"import {module}, torch; {module}.{owner}().backward(torch.ones(1, requires_grad=True)); open('trained', 'w')"
    )
    with Process(tmp_path, "learner", "--broker", "tcp://127.0.0.1:9", "--", sys.executable, "-c", code) as learner:
        assert learner.wait(2 * START_SECONDS) == 2, learner.output
    assert_mentions(learner.output, f"{owner}.backward()", "join_epochs")
    assert not (tmp_path / "trained").exists()
