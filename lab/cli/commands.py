"""The `diloco-lab` command. It shares its error handling and environment variables with `diloco`."""

from __future__ import annotations

from typing import NoReturn

import click
from decoupled_diloco.cli import commands
from decoupled_diloco.cli.environment import EnvironmentGroup

from .bench import bench
from .race import race
from .same_job import fast_steps, pretraining, same_job, scaling
from .simulate import compare, replay, simulate


@click.group(
    "diloco-lab",
    cls=EnvironmentGroup,
    context_settings={"max_content_width": 110},
    commands=[simulate, compare, same_job, fast_steps, pretraining, scaling, race, bench, replay],
)
def group() -> None:
    """Simulate runs, reproduce the published results, and measure performance.

    Run `diloco-lab COMMAND --help` for details. To train a model, use `diloco`.
    """


def main(arguments: list[str] | None = None) -> NoReturn:
    """Run the command and exit the process with its exit code."""
    commands.main(arguments, group)


def run_command(arguments: list[str] | None = None) -> int:
    """Run one command and return its exit code. Errors are printed to standard error as one line."""
    return commands.run_command(arguments, group)
