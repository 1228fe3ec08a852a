"""Read options from environment variables, named DILOCO_ plus the option's field name.

The command line overrides the variable, which overrides the default. Empty variables, which Compose passes through, are
ignored.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping
from dataclasses import is_dataclass
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from ..common.config import COPY_VARIABLE, ENV_PREFIX, INVITATION_VARIABLE, SSH_COMMAND_VARIABLE, variable
from ..common.errors import DilocoError
from ..common.printable import printable
from ..common.redaction import redact_url
from .help_sections import SectionedCommand

_LIMITS = ("BROKER_MEMORY", "LEARNER_MEMORY", "SYNCER_MEMORY")
_INPUTS = ("TEXT", "KEY_FILE", "COMMAND", "PROJECT", "PACKAGES")
COMPOSE_ONLY = {ENV_PREFIX + name for name in ("RESULTS", "GPUS", "TORCH_INDEX", *_INPUTS, *_LIMITS)}
"""Variables that only the Compose files use."""


class EnvironmentCommand(SectionedCommand):
    """A command that reads options from the environment. Errors name the variable that supplied an invalid value."""

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        for option in _options(self):
            option.envvar = variable(str(option.name))  # click ignores empty variables
        self.epilog = self.epilog or _epilog(_options(self))

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, list(args))  # click empties the list
        except click.NoSuchOption as error:
            # --verbose belongs to `diloco` itself, but users also put it after the command.
            is_misplaced = error.option_name == "--verbose" and "verbose" in (ctx.obj or {})
            if not is_misplaced or "--verbose" not in args:
                raise
            ctx.obj["verbose"] = True
            args.remove("--verbose")
            return EnvironmentCommand.parse_args(self, ctx, args)
        except click.BadParameter as error:
            name = getattr(error.param, "name", None)
            if name and ctx.get_parameter_source(name) is ParameterSource.ENVIRONMENT:
                error.param_hint = variable(name)
            raise

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except DilocoError as error:
            if error.args and isinstance(error.args[0], str):
                error.args = (_name_variables(ctx, error.args[0]), *error.args[1:])
            raise


class EnvironmentGroup(EnvironmentCommand, click.Group):
    """A group whose commands and subgroups read options from the environment."""

    command_class = EnvironmentCommand
    group_class = type


def _options(command: click.Command) -> list[click.Option]:
    """Return the user-facing options, excluding hidden ones and --version."""
    options = [option for option in command.params if isinstance(option, click.Option)]
    return [option for option in options if option.expose_value and not option.hidden]


def _epilog(options: list[click.Option]) -> str | None:
    """Return the help epilog: one example variable, plus the options whose variable has an irregular name."""
    names = {option.opts[-1]: str(option.envvar) for option in options}
    regular = [flag for flag, name in names.items() if name == variable(flag.removeprefix("--").replace("-", "_"))]
    shown = ", ".join(f"{flag} as {name}" for flag, name in names.items() if flag not in regular[1:])
    return f"Each option can also be set by an environment variable: {shown}." if options else None


def from_environment(ctx: click.Context) -> list[str]:
    """Return the names of the parameters that were set by environment variables."""
    return [name for name in ctx.params if ctx.get_parameter_source(name) is ParameterSource.ENVIRONMENT]


def _name_variables(ctx: click.Context, message: str) -> str:
    """Rewrite an error message to name the variables that supplied its options.

    If the message contains only an option's value, the variable's name is appended, unless it names one already.
    """
    names_variable = ENV_PREFIX in message
    for option in _options(ctx.command):
        name = str(option.name)
        if ctx.get_parameter_source(name) is not ParameterSource.ENVIRONMENT:
            continue
        flags = "|".join(map(re.escape, (*option.opts, *option.secondary_opts)))
        message, replaced = re.subn(rf"(?<![\w-])(?:{flags})(?![\w-])", variable(name), message)
        message = message.replace(f"{variable(name)} ({variable(name)})", variable(name))
        value = ctx.params.get(name)
        # A run's name may occur in the message by chance.
        if replaced or names_variable or name == "run" or not isinstance(value, str | Path):
            continue
        if re.search(rf"(?<!\w){re.escape(printable(str(value)))}(?!\w)", message):
            message = f"{message.removesuffix('.')} (from {variable(name)})"
    return message


def unknown_variables(group: click.Group, environment: Mapping[str, str]) -> str:
    """Return a warning about unknown DILOCO_ variables, with suggestions, or '' if there are none."""
    without_option = {COPY_VARIABLE, INVITATION_VARIABLE, SSH_COMMAND_VARIABLE, variable("may_stop")}
    known = COMPOSE_ONLY | without_option | _variables(group)
    unknown = []
    for name in sorted(environment):
        if name.startswith(ENV_PREFIX) and name not in known:
            similar = difflib.get_close_matches(name, known, n=1)
            unknown.append(f"{name} (did you mean {similar[0]}?)" if similar else name)
    return f"unknown variables: {', '.join(unknown)}; `diloco COMMAND --help` lists the options" if unknown else ""


def _variables(command: click.Command) -> set[str]:
    """Return the names of the environment variables that set options of a command or its subcommands."""
    inner = command.commands.values() if isinstance(command, click.Group) else ()
    return {str(option.envvar) for option in _options(command)}.union(*map(_variables, inner))


def effective_settings(config: Any, **more: Any) -> dict[str, Any]:
    """Flatten `config` and its nested settings into one dict for logging, with passwords redacted."""
    values: dict[str, Any] = {}
    for name, value in vars(config).items():
        values |= effective_settings(value) if is_dataclass(value) else {name: value}
    values |= more
    return values | {name: redact_url(values[name]) for name in ("broker", "redis") if values.get(name)}
