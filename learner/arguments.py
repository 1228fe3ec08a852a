"""Resolves the arguments of join() and the deployment's settings, from the script, the launcher and the environment."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from difflib import get_close_matches
from functools import wraps
from inspect import signature
from pathlib import Path
from typing import Any, NamedTuple, ParamSpec, TypeVar

from ..common.config import (
    DEFAULT_PORT,
    DEPLOYMENT_FIELDS,
    JOIN_OPTIONS_VARIABLE,
    LEARNER_TIMEOUTS,
    LearnerConfig,
    variable,
)
from ..common.data.job import Job
from ..common.errors import SettingError
from ..common.net.auth_keys import Key
from ..common.net.invitation import Invitation
from ..common.process import outcome
from ..common.redaction import KeySource, is_invitation, key_source
from .options import DataOptions, TensorOptions

P = ParamSpec("P")
R = TypeVar("R")

_GROUPS: dict[str, Any] = {"job": Job, "data": DataOptions, "tensors": TensorOptions}
"""The arguments of join() that group several options, and their classes."""
_own_config: ContextVar[LearnerConfig | None] = ContextVar("own_config", default=None)


def _join_options() -> dict[str, Any]:
    return dict(json.loads(os.environ.get(JOIN_OPTIONS_VARIABLE) or "{}"))


def launcher_options() -> dict[str, Any]:
    """Return the arguments of join() and attach() that were given on the launcher's command line."""
    return {name: value for name, value in _join_options().items() if name not in DEPLOYMENT_FIELDS}


def deployment_settings() -> dict[str, Any]:
    """Return the value of each of DEPLOYMENT_FIELDS: from --join-options, else the environment, else its default."""
    if (config := _own_config.get()) is not None:
        return {name: getattr(config, name) for name in DEPLOYMENT_FIELDS}
    options = _join_options()
    settings = {}
    for name in DEPLOYMENT_FIELDS:
        value = options.get(name, _variable(name))
        parse = float if name in LEARNER_TIMEOUTS else Path
        try:
            settings[name] = getattr(LearnerConfig, name) if value is None else parse(value)
        except (TypeError, ValueError):
            source = f"{name} in --join-options" if name in options else variable(name)
            expected = "a number of seconds" if name in LEARNER_TIMEOUTS else "a path"
            raise SettingError(f"{source} must be {expected}, not {value!r}") from None
    return settings


@contextmanager
def deployed_as(config: LearnerConfig) -> Iterator[None]:
    """Take this thread's deployment settings from `config`, in a program that has parsed its own command line."""
    token = _own_config.set(config)
    try:
        yield
    finally:
        _own_config.reset(token)


def with_launcher_options(function: Callable[P, R]) -> Callable[P, R]:
    """Decorate join() so that options from the launcher's command line override the script's arguments."""
    untyped: Callable[..., Any] = function

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        for_attach = ("stop_run", "share_rows")
        options = {name: value for name, value in launcher_options().items() if name not in for_attach}
        keywords = [name for name in kwargs if name not in ("model", "optimizer")]
        check_options(function, [*keywords, *options])
        return untyped(*args, **overridden(kwargs, options))

    return call


def group_or_default(name: str, value: R | None) -> R:
    """Return the argument of join() that holds a group of options. Raise SettingError if it has the wrong type."""
    kind: type[R] = _GROUPS[name]
    if value is None:
        return kind()
    if not isinstance(value, kind):
        raise SettingError(f"{name} must be a decoupled_diloco.{kind.__name__}, not a {type(value).__name__}")
    return value


def overridden(options: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of join() with these changes. A dict in place of a group changes only the fields in it."""
    changed = {**options, **changes}
    for name, kind in _GROUPS.items():
        if isinstance(fields := changes.get(name), Mapping):
            check_options(kind, fields, owner=kind.__name__)
            group: Any = group_or_default(name, options.get(name))
            if fields.keys() == {"dataset_size"}:  # that only weights a site, so its job's length must stay
                group = replace(group, steps=group.total_steps or None, batch_size=None)
            changed[name] = replace(group, **fields)
    return changed


def tensor_options(given: TensorOptions | Mapping[str, Any] | None) -> TensorOptions:
    """Return a script's `tensors` argument with the launcher's changes, as join() would use it."""
    options = overridden({}, {"tensors": given})
    options = overridden(options, {"tensors": launcher_options().get("tensors", {})})
    tensors: TensorOptions = group_or_default("tensors", options["tensors"])
    return tensors


def check_options(function: Callable[..., Any], names: Iterable[str], owner: str = "join()") -> None:
    """Raise SettingError if any of `names` is not a keyword-only argument of `function`, which is called `owner`."""
    known = _keywords(function)
    for name in names:
        if name not in known:
            raise SettingError(f"{owner} has no option {name!r}; {_advice(name, known)}")


def _keywords(function: Callable[..., Any]) -> list[str]:
    return [name for name, each in signature(function).parameters.items() if each.kind is each.KEYWORD_ONLY]


def _advice(name: str, known: Sequence[str]) -> str:
    """Return what to use in place of the unknown option `name`."""
    if name in DEPLOYMENT_FIELDS:
        return f"""set {variable(name)}, or launch the script with --join-options '{{"{name}": ...}}'"""
    for group, kind in _GROUPS.items():
        if name in _keywords(kind):
            return f'pass {group}={kind.__name__}({name}=...), or {{"{group}": {{"{name}": ...}}}} in --join-options'
    similar = get_close_matches(name, [*known, *DEPLOYMENT_FIELDS], n=1)
    return f"did you mean {similar[0]}?" if similar else f"it takes {', '.join(known)}"


_ONE_TRAINER = (
    "a run covers one call to train() or fit(), so start a separate run for each stage or fold. If only one Trainer "
    "should join, begin the script with `from decoupled_diloco import attach`, and call attach() on that Trainer"
)


def check_first_training(address: str | Sequence[str] | None, advice: str = _ONE_TRAINER) -> None:
    """Raise SettingError, with `advice`, if this launched command has already trained in the run at `address`."""
    is_launchers_run = address is None or address_text(address) == _variable("broker")
    if is_launchers_run and outcome.command_has_trained():
        raise SettingError(f"this command has already finished training; {advice}")


def names_a_run(address: str | Sequence[str] | None) -> bool:
    """Return whether there is a run to join, that is, whether `address` or the environment names a broker."""
    return address is not None or _default_address() is not None


class Target(NamedTuple):
    """The broker address and name of the run to join, and the learner name and key to join it with."""

    address: str
    run: str
    name: str | None
    key: KeySource | None


def resolve_target(
    address: str | Sequence[str] | None, run: str, name: str | None, key: KeySource | str | None
) -> Target:
    """Fill in missing arguments from the environment. Raise SettingError if there is no address."""
    address = _default_address() if address is None else address
    if address is None:
        raise SettingError(
            "no broker address was given; start this script with `diloco up -- COMMAND`, set "
            f"{variable('invitation')} or {variable('broker')}, or pass address='tcp://HOST:{DEFAULT_PORT}'"
        )
    address, key = address_and_key(address, key)
    name = _variable("name") if name is None else name
    source = key_source(_variable("key") if key is None else key)
    return Target(address, run or _variable("run") or "", name, source)


def address_and_key(address: str | Sequence[str], key: KeySource | str | None) -> tuple[str, KeySource | str | None]:
    """Return the brokers' addresses and the key. An invitation in place of the address supplies both."""
    text = address_text(address)
    if not is_invitation(text):
        return text, key
    invitation = Invitation.parse(text)
    return invitation.brokers, key or invitation.key


def _default_address() -> str | None:
    if broker := _variable("broker"):
        return broker
    # Parse it here, because the error about an invalid address would quote a damaged invitation.
    return Invitation.parse(text).text() if (text := _variable("invitation")) else None


def address_text(address: str | Sequence[str]) -> str:
    """Return one address or several as a comma-separated list."""
    return address if isinstance(address, str) else ",".join(map(str, address))


def _variable(field: str) -> str | None:
    return os.environ.get(variable(field)) or None  # Compose passes unset variables as empty ones


def may_stop(key: Key | None) -> bool:
    """Return whether this learner may end the run, according to its key or, without one, to DILOCO_MAY_STOP."""
    return key.may_stop if key else os.environ.get(variable("may_stop"), "").lower() in ("1", "true", "yes")
