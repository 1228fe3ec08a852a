"""Resolves the arguments of join() that select the run: the optional leading address, and environment defaults."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from functools import wraps
from typing import Any, NamedTuple, ParamSpec, Protocol, TypeVar, cast, overload

from ..common.config import DEFAULT_PORT, variable
from ..common.errors import SettingError
from ..common.redaction import KeySource, key_source

P = ParamSpec("P")
R_co = TypeVar("R_co", covariant=True)


class WithLeadingAddress(Protocol[P, R_co]):
    """A function whose keyword argument `address` may also be passed as the first positional argument."""

    @overload
    def __call__(self, leading_address: str | Sequence[str] | None, /, *args: P.args, **kwargs: P.kwargs) -> R_co: ...
    @overload
    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R_co: ...


def with_leading_address(function: Callable[P, R_co]) -> WithLeadingAddress[P, R_co]:
    """Decorator that turns `function(address, ...)` into `function(..., address=address)`."""
    untyped: Callable[..., Any] = function

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if args and _is_address(args[0]):
            return untyped(*args[1:], address=args[0], **kwargs)
        return untyped(*args, **kwargs)

    return cast("WithLeadingAddress[P, R_co]", call)


def _is_address(value: object) -> bool:
    if isinstance(value, list | tuple):
        return all(isinstance(each, str) for each in value)
    return isinstance(value, str | None)


class Target(NamedTuple):
    """The run to join, and the identity to join it with."""

    address: str
    run: str
    name: str | None
    key: KeySource | None


def resolve_target(
    address: str | Sequence[str] | None, run: str, name: str | None, key: KeySource | str | None
) -> Target:
    """Fill in missing arguments from the environment. Raise SettingError if there is no address."""
    address = _variable("broker") if address is None else address
    if address is None:
        raise SettingError(
            "no broker address was given; start this script with `diloco up -- COMMAND`, set "
            f"{variable('broker')}, or pass address='tcp://HOST:{DEFAULT_PORT}'"
        )
    name = _variable("name") if name is None else name
    source = key_source(_variable("key") if key is None else key)
    return Target(address_text(address), run or _variable("run") or "", name, source)


def address_text(address: str | Sequence[str]) -> str:
    """Return one address or several as a comma-separated list."""
    return address if isinstance(address, str) else ",".join(map(str, address))


def _variable(field: str) -> str | None:
    return os.environ.get(variable(field)) or None  # Compose passes unset variables as empty ones
