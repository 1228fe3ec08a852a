"""--steps and --epochs, for new and continued runs."""

from __future__ import annotations

import math
import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.cli.commands import run_command
from decoupled_diloco.common.config import RunSettings, TaskSettings
from decoupled_diloco.common.durations import format_duration, parse_duration
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.run.folder import Setup
from decoupled_diloco.launcher.length import with_new_length, with_resumed_length
from decoupled_diloco.launcher.preflight import new_setup, prepare, syncer_config

DEMO = Setup(settings=RunSettings(), task=TaskSettings())
STARTED = replace(DEMO, settings=RunSettings(steps=10, epochs=1.0, shares_job=True))


def length(setup: Setup) -> tuple[int, float]:
    return setup.known_steps, setup.settings.epochs


def resumed(setup: Setup, given: dict[str, Any]) -> Setup:
    return with_resumed_length("it", setup, given, reached_step=lambda: 10)


def test_a_syncer_on_a_new_machine_can_shorten_a_stored_run(tmp_path: Path) -> None:
    given = {"storage": str(tmp_path / "storage"), "own_model": True}
    syncer_config(given | {"directory": tmp_path / "first", "steps": 2000})
    assert syncer_config(given | {"directory": tmp_path / "second", "steps": 400}).settings.steps == 400
    assert syncer_config(given | {"directory": tmp_path / "first"}).settings.steps == 400


@pytest.mark.parametrize("storage", ["shared", "first/global"])
@pytest.mark.parametrize("restarted_in", ["first", "new-pod"])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ({"steps": 1000}, {"steps": 2000}),
        ({"steps": 1000}, {"steps": 400}),
        ({"epochs": 2.0}, {"epochs": 3.0}),
        ({"epochs": 2.0}, {"steps": 400}),
        ({"max_time": 60.0}, {"max_time": 0.0}),
    ],
)
def test_a_restart_with_old_options_does_not_undo_a_change(
    tmp_path: Path, old: dict[str, Any], new: dict[str, Any], restarted_in: str, storage: str
) -> None:
    def start(directory: str, options: dict[str, Any]) -> tuple[RunSettings, float]:
        given = {"directory": tmp_path / directory, "storage": str(tmp_path / storage), "data": Path(__file__)}
        config = syncer_config(given | options)
        return config.settings, config.max_time

    original = start("first", old)
    changed = start("second", new)
    assert changed != original
    assert start(restarted_in, old) == changed
    assert start("third", {}) == changed


def test_a_requeued_hub_keeps_the_new_length_and_says_so(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def up(**given: Any) -> int:
        prepared = prepare({"learners": 0, **given})
        prepared.lock.close()
        return prepared.setup.settings.steps

    up(directory=tmp_path, steps=1000)
    assert [up(resume=tmp_path, steps=steps) for steps in (1000, 400, 400)] == [1000, 400, 400]
    assert "ignoring" not in capsys.readouterr().err
    assert up(resume=tmp_path, steps=1000) == 400
    assert "ignoring --steps 1000" in capsys.readouterr().err
    assert up(resume=tmp_path, steps=1001) == 1001


def test_a_resume_in_a_terminal_can_return_to_an_earlier_length(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare({"learners": 0, "directory": tmp_path, "steps": 1000}).lock.close()
    controller, terminal = os.openpty()
    with os.fdopen(controller), os.fdopen(terminal) as stdin:
        monkeypatch.setattr("sys.stdin", stdin)
        for steps, max_time in (400, 0.0), (1000, 3600.0), (400, 0.0):
            prepared = prepare({"resume": tmp_path, "steps": steps, "max_time": max_time})
            prepared.lock.close()
            stored = prepared.folder.setup()
            assert (stored.settings.steps, stored.max_time) == (steps, max_time)


def test_the_demo_has_a_default_number_of_steps() -> None:
    assert length(with_new_length(DEMO, {})) == (RunSettings.steps, 0)
    assert length(with_new_length(DEMO, {"steps": 7})) == (7, 0)
    assert length(with_new_length(DEMO, {"epochs": 2.0})) == (0, 2)


@pytest.mark.parametrize(
    ("given", "message"),
    [
        *(({"epochs": epochs}, "--epochs must be") for epochs in (0.0, -1.0, 1e9, math.nan)),
        ({"epochs": 1.0, "steps": 5}, "omit one"),
        ({"epochs": 1.0, "own_model": True}, "in your script"),
        ({"epochs": 1.0}, "needs --data"),
    ],
)
def test_unusable_epochs_are_refused(given: dict[str, Any], message: str) -> None:
    with pytest.raises(SettingError, match=message):
        new_setup(given, 1)


def test_the_length_can_be_replaced_until_learners_have_started(tmp_path: Path) -> None:
    given = {"directory": tmp_path / "run", "storage": str(tmp_path / "storage"), "data": Path(__file__)}
    starts: list[dict[str, Any]] = [{"epochs": 2.0}, {"epochs": 0.5}, {}, {"steps": 5}, {}]
    configs = [syncer_config(given | options) for options in starts]
    assert [config.settings.epochs for config in configs] == [2, 0.5, 0.5, 0, 0]
    assert [config.open_length for config in configs] == [True, True, True, False, False]


@pytest.mark.parametrize(
    ("given", "expected"), [({}, (10, 1)), ({"steps": 30}, (30, 3)), ({"epochs": 1.25}, (13, 1.3))]
)
def test_either_option_extends_a_run_once(given: dict[str, Any], expected: tuple[int, float]) -> None:
    extended = resumed(STARTED, given)
    assert length(extended) == expected
    assert resumed(extended, given) == extended, "a restarted container repeats its options"


def test_epochs_neither_end_a_run_in_the_past_nor_replace_its_steps() -> None:
    with pytest.raises(SettingError, match=r"--epochs 0\.5 would end it at step 5, but it has reached step 10"):
        resumed(STARTED, {"epochs": 0.5})
    with pytest.raises(SettingError, match="use --steps"):
        resumed(DEMO, {"epochs": 2.0})


@pytest.mark.parametrize(("text", "seconds"), [("90s", 90), ("45m", 2700), ("1h30m", 5400), ("0.5d", 43_200), ("0", 0)])
def test_durations_are_parsed(text: str, seconds: float) -> None:
    assert parse_duration(text) == parse_duration(format_duration(seconds)) == seconds


@pytest.mark.parametrize("text", ["2", "", "-1h", "1h30", "nan", "99999999d"])
def test_an_ambiguous_or_invalid_time_limit_is_refused(text: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command(["syncer", "--own-model", "--check", "--max-time", text]) == 2
    assert "--max-time" in capsys.readouterr().err
