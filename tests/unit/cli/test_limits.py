"""The command line stays small. Before you raise a limit, look for a command or an option to remove."""

from __future__ import annotations

import click
import pytest
from decoupled_diloco.cli.commands import group, run_command
from decoupled_diloco.common.config import TaskSettings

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
