"""Resolves the arguments of join() that select the run, and their defaults from the environment."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from difflib import get_close_matches
from functools import wraps
from inspect import signature
from typing import Any, NamedTuple, ParamSpec, TypeVar

from ..common.config import DEFAULT_PORT, JOIN_OPTIONS_VARIABLE, variable
from ..common.data.job import Job
from ..common.errors import SettingError
from ..common.net.auth_keys import Key
from ..common.net.invitation import Invitation
from ..common.process import outcome
from ..common.redaction import KeySource, is_invitation, key_source

P = ParamSpec("P")
R = TypeVar("R")


def launcher_options() -> dict[str, Any]:
    """Return the arguments of join() and attach() that were given on the launcher's command line."""
    return dict(json.loads(os.environ.get(JOIN_OPTIONS_VARIABLE) or "{}"))


def with_launcher_options(function: Callable[P, R]) -> Callable[P, R]:
    """Decorate join() so that options from the launcher's command line override the script's arguments."""
    untyped: Callable[..., Any] = function

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        for_attach = ("stop_run", "share_rows")
        options = {name: value for name, value in launcher_options().items() if name not in for_attach}
        check_options(function, options)
        return untyped(*args, **overridden(kwargs, options))

    return call


def overridden(options: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of join() with these changes. A `job` that is a dict changes only the fields in it."""
    changed = {**options, **changes}
    if isinstance(fields := changes.get("job"), Mapping):
        check_options(Job, fields, owner="Job")
        job = options.get("job") or Job()
        if fields.keys() == {"dataset_size"}:  # that only weights a site, so its length must stay
            job = replace(job, steps=job.total_steps or None, batch_size=None)
        changed["job"] = replace(job, **fields)
    return changed


def check_options(function: Callable[..., Any], names: Iterable[str], owner: str = "join()") -> None:
    """Raise SettingError if any of `names` is not a keyword-only argument of `function`, which is called `owner`."""
    known = [name for name, each in signature(function).parameters.items() if each.kind is each.KEYWORD_ONLY]
    for name in names:
        if name not in known:
            similar = get_close_matches(name, known, n=1)
            advice = f"did you mean {similar[0]}?" if similar else f"it takes {', '.join(known)}"
            raise SettingError(f"{owner} has no option {name!r}; {advice}")


def check_first_training(address: str | Sequence[str] | None) -> None:
    """Raise SettingError if this launched command has already trained in the run at `address`."""
    is_launchers_run = address is None or address_text(address) == _variable("broker")
    if is_launchers_run and outcome.command_has_trained():
        raise SettingError(
            "this command has already finished training; a run covers one call to train() or fit(), so start a "
            "separate run for each stage or fold. If only one Trainer should join, begin the script with "
            "`from decoupled_diloco import attach`, and call attach() on that Trainer"
        )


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
