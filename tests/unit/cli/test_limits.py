"""The command line stays small. Before you raise a limit, look for a command or an option to remove."""

from __future__ import annotations

from pathlib import Path

import click
import pytest
from decoupled_diloco.cli.commands import group, run_command
from decoupled_diloco.common.config import TaskSettings
from facts import assert_mentions

RECIPE_OPTIONS = {*TaskSettings.types(), "eval_device", "data", "epochs", "evaluator", "eval_every"}
"""The task, model, data and evaluation options of the built-in training."""


def test_there_are_at_most_16_commands() -> None:
    assert len(set(group.commands) - {"docs"}) <= 16  # like --help, it only explains the others


def test_up_has_at_most_45_options_apart_from_those_of_the_recipes() -> None:
    options = {parameter.name for parameter in group.commands["up"].params if isinstance(parameter, click.Option)}
    assert len(options - RECIPE_OPTIONS - {"help_all"}) <= 45  # like --help, it configures nothing


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("rescue", "No such command"),
        ("watch", "No such command"),
        ("up --mix-alpha 0.5", "No such option"),
        ("up --gamma 0.5", "No such option"),
        ("up --max-lead 0", "No such option"),
        ("syncer --weighting paper", "No such option"),
        ("up --adopt mix", "Invalid value"),
        ("up --codec-up int2", "Invalid value"),
    ],
)
def test_a_removed_command_or_option_gets_the_usual_error(
    arguments: str, error: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_command(arguments.split()) == 2
    assert error in capsys.readouterr().err


@pytest.mark.parametrize(
    "arguments",
    [
        "up --model gpt2",
        "up --run it --lora=8",
        "up --share-data",
        "up --no-hold-out",
        "syncer --gradient-accumulation 2",
        "learner --no-save-state",
        "join dd1_abc --model gpt2",
        "evaluator --eval-data test.jsonl",
    ],
)
def test_an_option_of_the_removed_trainer_points_to_the_tutorial(
    arguments: str, capsys: pytest.CaptureFixture[str]
) -> None:
    option = "--" + arguments.rpartition("--")[2].replace("=", " ").split()[0]
    assert run_command(arguments.split()) == 2
    assert_mentions(capsys.readouterr().err, option, "removed", "diloco docs fine-tuning")


def test_a_variable_of_the_removed_trainer_does_not_start_the_demo(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DILOCO_MODEL", "gpt2")
    assert run_command(["up", "--steps", "1"]) == 2
    assert_mentions(capsys.readouterr().err, "DILOCO_MODEL", "trl sft", "diloco docs fine-tuning")
    assert not list(tmp_path.iterdir())
