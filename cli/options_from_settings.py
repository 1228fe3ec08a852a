"""Generate command-line options from the names, types, defaults and docstrings of settings fields."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import MISSING, Field, fields
from functools import cache
from itertools import pairwise
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, TypeVar, Union, get_args, get_origin

import click

from ..common.config import (
    ADAPTIVE,
    DEPRECATED_ADOPT,
    DERIVED,
    SHORTEST,
    SYNC_EVERY_NAMES,
    AdoptName,
    Settings,
    choices,
    flag,
)
from ..common.durations import parse_duration
from ..common.errors import SettingError
from ..common.process.stdio import echo
from ..common.redaction import KeySource, key_source

Command = TypeVar("Command", bound=Callable[..., Any])
PATH = click.Path(path_type=Path)
AS_JSON = click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")


def options_of(
    settings: type[Settings], *names: str, leave_out: tuple[str, ...] = (), defaults: Mapping[str, str] | None = None
) -> Callable[[Command], Command]:
    """Return a decorator that adds one click option per field of a settings class.

    Args:
        settings: The settings dataclass.
        *names: Fields to include. Default: all.
        leave_out: Fields to exclude.
        defaults: Help text for defaults that are computed later, by field name.
    """
    left_out = (*leave_out, *DERIVED)
    chosen = [f for f in fields(settings) if f.name not in left_out and (not names or f.name in names)]

    def decorate(command: Command) -> Command:
        for f in reversed(chosen):
            command = _option(settings, f, (defaults or {}).get(f.name, f.default not in ("", None)))(command)
        return command

    return decorate


def explicit_options(context: click.Context) -> dict[str, Any]:
    """Return the options that were set on the command line or in the environment."""
    default = (click.core.ParameterSource.DEFAULT, click.core.ParameterSource.DEFAULT_MAP)
    return {name: value for name, value in context.params.items() if context.get_parameter_source(name) not in default}


def reject_options(names: Iterable[str], reason: str) -> None:
    """Raise SettingError if any of these options, which would have no effect, is on the command line.

    Environment variables are tolerated, since they may be meant for a different command.
    """
    context = click.get_current_context()
    for name in names:
        if context.get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE:
            raise SettingError(f"{flag(name)} {reason}")


def _option(settings: type[Settings], f: Field[Any], shown_default: str | bool) -> Callable[[Command], Command]:
    kind = settings.types()[f.name]
    option = flag(f.name)
    if kind is bool and f.default:
        option = f"{option}/--no-{option.removeprefix('--')}"
    is_interval = f.name == "sync_every" and f.metadata["at_least"] == SHORTEST
    is_required = f.default is MISSING
    return click.option(
        option,
        f.name,
        type=_SyncInterval() if is_interval else _Duration() if f.name == "max_time" else _click_type(kind),
        is_flag=kind is bool,
        required=is_required,
        default=None if is_required else f.default,
        show_default="adaptive" if is_interval and f.default == ADAPTIVE else shown_default,
        help=_help(settings, f.name),
    )


class _SyncInterval(click.ParamType):  # type: ignore[type-arg]  # older releases of click are not generic
    name = "integer|adaptive|shortest"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, int):  # the default
            return value
        for number, name in SYNC_EVERY_NAMES.items():
            if value == name:
                return number
        with suppress(ValueError):
            if int(value) > 0:
                return int(value)
        return self.fail(f"{value!r} is not a positive integer, adaptive or shortest.", param, ctx)


class _Duration(click.ParamType):  # type: ignore[type-arg]  # as above
    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        try:
            return value if isinstance(value, float) else parse_duration(value)
        except ValueError as error:
            return self.fail(f"{error}.", param, ctx)


class _Adoption(click.Choice):  # type: ignore[type-arg]  # as above
    """The choices of --adopt. The deprecated one is accepted with a warning, but not listed."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value == DEPRECATED_ADOPT:
            echo(f"warning: --adopt {value} is deprecated, and now means rebase, the default; omit it", err=True)
            value = "rebase"
        return super().convert(value, param, ctx)


class KeyOption(click.ParamType):  # type: ignore[type-arg]  # as above
    name = "path|text"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> KeySource | None:  # noqa: ARG002
        return key_source(value)


def _click_type(hint: Any) -> Any:
    if hint == KeySource | None:
        return KeyOption()
    if names := choices(hint):
        return _Adoption(names) if hint == AdoptName else click.Choice(names)
    if get_origin(hint) in (Union, UnionType):
        (hint,) = (part for part in get_args(hint) if part is not NoneType)
    return PATH if hint is Path else hint


def _help(settings: type[Any], name: str) -> str:
    return " ".join(_field_docs(inspect.getfile(settings))[settings.__name__].get(name, "").replace("`", "").split())


@cache
def _field_docs(file: str) -> dict[str, dict[str, str]]:
    """Parse field docstrings from the source, because Python discards them. Returns class -> field -> docstring."""
    docs: dict[str, dict[str, str]] = {}
    for cls in (node for node in ast.parse(Path(file).read_text("utf-8")).body if isinstance(node, ast.ClassDef)):
        for pair in pairwise(cls.body):
            match pair:
                case ast.AnnAssign(target=ast.Name(id=field)), ast.Expr(value=ast.Constant(value=str(text))):
                    docs.setdefault(cls.name, {})[field] = text
    return docs
