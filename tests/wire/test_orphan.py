"""A learner that has lost its syncer saves the global model, and the command in its error continues the run."""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from typing import Any

import pytest
import torch
from decoupled_diloco import Orphaned, Session, TensorOptions, join
from decoupled_diloco.cli.commands import syncer
from decoupled_diloco.cli.options_from_settings import explicit_options
from decoupled_diloco.common.config import SyncerConfig
from decoupled_diloco.common.tensors.digests import base_digest
from decoupled_diloco.launcher.preflight import syncer_config
from decoupled_diloco.syncer.storage.model_file import read_base
from deployment import join_deployed
from safetensors.torch import load_file
from silence import ORPHAN_SECONDS, quick_silence
from syncer_run import syncer_run
from torch import nn
from waiting import wait_for


def new_model() -> nn.Module:
    return nn.Sequential(nn.Linear(16, 16), nn.Linear(16, 16), nn.BatchNorm1d(16))


def weights(model: nn.Module) -> torch.Tensor:
    return nn.utils.parameters_to_vector(model.parameters()).detach().clone()


@torch.no_grad()
def train(model: nn.Module, session: Session) -> bool:
    for parameter in model.parameters():
        parameter.add_(1e-3)
    return session.step(tokens=10)


def config_of_the_command_in(error: Orphaned) -> SyncerConfig:
    [command] = re.findall(r"`diloco syncer (.*?)`", str(error))
    with syncer.make_context("syncer", shlex.split(command)) as context:
        return syncer_config(explicit_options(context))


def test_a_new_run_continues_from_the_file_of_an_orphaned_learner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    model = new_model()
    with syncer_run(tmp_path / "lost", steps=10**6) as run:
        with join_deployed(
            model, None, address=run.address, name="me", orphan_timeout_seconds=ORPHAN_SECONDS
        ) as session:
            wait_for(
                lambda: train(model, session) and min(session.adapter.versions) >= 2, "every fragment is merged twice"
            )
            run.crash()
            with quick_silence(), pytest.raises(Orphaned) as orphaned:
                wait_for(lambda: not train(model, session), "the learner is orphaned")
            with session.global_weights():
                published = weights(model)
            assert not torch.equal(weights(model), published), "the learner keeps its local weights"
            session.abort()

        assert f"{ORPHAN_SECONDS:g} s" in str(orphaned.value)
        config = config_of_the_command_in(orphaned.value)
        start_step = config.settings.start_step
        assert run.settings.sync_every <= start_step <= run.rounds.clock.t, "the step of the last merge"
        assert (config.settings.steps, config.settings.fragments, config.task) == (10**6, 3, None)

        run.settings = config.settings
        run.start(directory=config.directory, init=config.init)
        other = new_model()
        with join(other, None, address=run.address, name="me", run=config.settings.run) as session:
            assert torch.equal(weights(other), published)
            assert session.progress.step == start_step


def orphan_file(folder: Path, model: nn.Module, **options: Any) -> Path:
    """Join a new run, which stays at version 0, and lose its syncer."""
    with (
        syncer_run(folder / "lost", steps=10**7, sync_every=10**6) as run,
        join_deployed(
            model, None, address=run.address, name="me", orphan_timeout_seconds=ORPHAN_SECONDS, **options
        ) as session,
    ):
        run.crash()
        with quick_silence(), pytest.raises(Orphaned):
            wait_for(lambda: not session.step(tokens=10), "the learner is orphaned")
        session.abort()
    [file] = folder.glob("*-orphan.safetensors")
    return file


def test_the_file_has_the_precision_of_the_master_weights(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    model = nn.Sequential(nn.Linear(16, 16), nn.Linear(16, 16))
    masters = {name: parameter.detach().clone() for name, parameter in model.named_parameters()}
    saved = load_file(orphan_file(tmp_path, model.bfloat16(), tensors=TensorOptions(masters=masters)))
    torch.testing.assert_close(saved, masters, rtol=0, atol=0)
    assert saved["0.weight"].dtype == torch.float32


def test_the_file_identifies_the_frozen_base(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    model = nn.Sequential(nn.Linear(4096, 2048, bias=False).requires_grad_(False), nn.Linear(16, 16), nn.Linear(16, 16))
    [frozen] = read_base(orphan_file(tmp_path, model)).tensors
    assert frozen.name == "0.weight"
    assert frozen.has_values(base_digest(model.get_parameter("0.weight")))
