"""Presets: what they change, what is given beside them, and where they cannot be."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.cli.commands import group, run_command
from decoupled_diloco.cli.options_from_settings import explicit_options
from decoupled_diloco.common.config import PRESETS, RunSettings, TaskSettings, preset
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.run.folder import RunFolder, Setup
from decoupled_diloco.launcher.preflight import syncer_config
from facts import raises_with


@pytest.mark.parametrize("name", PRESETS)
def test_a_preset_s_settings_go_together(name: Any) -> None:
    settings = RunSettings(**preset(name, learners=3))
    assert settings.quorum == (1 if name in ("decoupled", "paper") else 3)
    assert (settings == RunSettings()) == (name == "decoupled")


def test_a_wait_for_all_must_know_how_many() -> None:
    with raises_with(SettingError, "--preset diloco", "--quorum"):
        preset("diloco", None)


@pytest.fixture
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_a_syncer_continues_with_what_its_folder_has(place: Path, capsys: pytest.CaptureFixture[str]) -> None:
    RunFolder.create(place / "runs" / "it", Setup(settings=RunSettings(run="it"), task=None))
    arguments = ["syncer", "--broker", "tcp://127.0.0.1:1", "--run", "it", "--preset", "diloco", "--quorum", "2"]
    assert run_command(arguments) == 2
    assert "omit --preset" in capsys.readouterr().err


@pytest.mark.usefixtures("place")
@pytest.mark.parametrize("name", PRESETS)
def test_the_command_that_started_a_syncer_also_restarts_it_and_starts_a_spare(name: str) -> None:
    given = {"run": "it", "own_model": True, "storage": "shared", "preset": name, "quorum": 2, "outer_lr": 0.5}
    first = syncer_config(given).settings
    assert syncer_config(given).settings == first
    assert syncer_config(given | {"directory": Path("spare")}).settings == first


def test_up_continues_with_what_its_run_has(place: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = RunFolder.create(place / "runs" / "it", Setup(settings=RunSettings(run="it"), task=TaskSettings()))
    assert run_command(["up", "--resume", "it", "--preset", "diloco"]) == 2
    assert "omit --preset" in capsys.readouterr().err
    assert folder.setup().settings == RunSettings(run="it")


def test_the_syncer_s_own_folder_is_the_global_subfolder_of_the_run(place: Path) -> None:
    context = group.commands["syncer"].make_context("syncer", ["--run", "it", "--own-model"])
    config = syncer_config(explicit_options(context))
    assert config.directory.absolute() == (place / "runs" / "it" / "global").absolute()
