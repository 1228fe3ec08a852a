"""A second machine needs no copy of the data, and ends with the model."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import torch
from decoupled_diloco.common.run.folder import RunFolder
from decoupled_diloco.launcher.hub import invitation_for
from run import START_SECONDS, Process, Run
from safetensors.torch import load_file
from transport import free_port
from waiting import wait_for

pytestmark = pytest.mark.slow


def test_a_learner_without_data_trains_and_saves_the_final_model(tmp_path: Path) -> None:
    (tmp_path / "far" / "it-model").mkdir(parents=True)
    with Run(tmp_path, "--learners", "0", "--host", "127.0.0.1", "--share-data", steps=24) as run:
        wait_for(lambda: run.run_map, "the hub starts", START_SECONDS)
        with Process(tmp_path / "far", "join", invitation_for(run.folder).text(), "--threads", "1") as far:
            assert (far.wait(START_SECONDS), run.wait()) == (0, 0), far.output
    assert "differs" not in far.output
    assert far.out.read_text() == "saved the model to it-model-2\n"
    saved = load_file(tmp_path / "far" / "it-model-2" / "model.safetensors")
    torch.testing.assert_close(saved, load_file(run.folder.model), rtol=0, atol=0)
    assert not run.folder.data_archive.exists()


def test_an_invited_script_uploads_its_weights_only_with_consent(tmp_path: Path) -> None:
    code = """
import decoupled_diloco, time, torch
with decoupled_diloco.join(torch.nn.Linear(4, 4), None) as session:
    while session.step(1):
        time.sleep(0.02)
"""
    hub = f"--run it --learners 0 --host 127.0.0.1 --broker-port {free_port()} --steps 24"
    with Process(tmp_path, "up", *hub.split()) as up:
        up.wait_for_output("--share-model", START_SECONDS)
        invitation, command = (
            invitation_for(RunFolder(tmp_path / "runs" / "it")).text(),
            ("--", sys.executable, "-c", code),
        )
        with Process(tmp_path / "private", "join", invitation, *command) as private:
            private.wait_for_output("no learner has offered the initial weights", START_SECONDS)
        with Process(tmp_path / "willing", "join", invitation, "--share-model", *command) as willing:
            assert willing.wait(START_SECONDS) == 0, willing.output
