"""Arguments of join() that say which run to join: the optional leading address, and defaults from the environment."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any, NamedTuple, ParamSpec, Protocol, TypeVar, cast, overload

from ..common.config import DEFAULT_PORT, variable
from ..common.errors import SettingError

P = ParamSpec("P")
R_co = TypeVar("R_co", covariant=True)


class WithLeadingAddress(Protocol[P, R_co]):
    """A function whose keyword argument `address` may also be passed as the first positional argument."""

    @overload
    def __call__(self, leading_address: str | None, /, *args: P.args, **kwargs: P.kwargs) -> R_co: ...
    @overload
    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R_co: ...


def with_leading_address(function: Callable[P, R_co]) -> WithLeadingAddress[P, R_co]:
    """Decorator that turns `function(address, ...)` into `function(..., address=address)`."""
    untyped: Callable[..., Any] = function

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if args and isinstance(args[0], str | None):
            return untyped(*args[1:], address=args[0], **kwargs)
        return untyped(*args, **kwargs)

    return cast("WithLeadingAddress[P, R_co]", call)


class Target(NamedTuple):
    """The run to join, and the identity to join it with."""

    address: str
    run: str
    name: str | None
    key: Path | str | None


def resolve_target(address: str | None, run: str, name: str | None, key: Path | str | None) -> Target:
    """Fill in missing arguments from the variables that `diloco learner` reads. SettingError if there is no address."""
    address = _variable("broker") if address is None else address
    if address is None:
        raise SettingError(
            "no broker address was given; start this script with `diloco up -- COMMAND`, set "
            f"{variable('broker')}, or pass address='tcp://HOST:{DEFAULT_PORT}'"
        )
    name = _variable("name") if name is None else name
    return Target(address, run or _variable("run") or "", name, _variable("key") if key is None else key)


def _variable(field: str) -> str | None:
    return os.environ.get(variable(field)) or None  # Compose passes unset variables as empty ones
