"""The building blocks of messages and stored records. A field's annotation declares its type and its limits.

Records are sent and stored as maps. A reader ignores a field that it does not know, and gives a missing field its
default, so a release can add an optional field without breaking its peers or their runs (see CONTRIBUTING.md).

Values are validated when they are parsed, and not when a record is constructed.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import repeat
from numbers import Integral, Real
from typing import Annotated, Any, TypeVar

import msgspec
from msgspec import Meta
from typing_extensions import Self

from .config import NAME_PATTERN
from .errors import Malformed, SettingError

MAX_COUNT = 2**53
"""Largest value of a counter: exact as a double, which some readers of Redis use for numbers."""
MAX_SECONDS = 1e12


def matching(pattern: str) -> Meta:
    """Return the constraint that the whole text matches `pattern`. `$` would also accept a final newline."""
    return Meta(pattern=rf"\A(?:{pattern})\Z")


Name = Annotated[str, matching(NAME_PATTERN.pattern)]
Count = Annotated[int, Meta(ge=0, le=MAX_COUNT)]
PositiveCount = Annotated[int, Meta(ge=1, le=MAX_COUNT)]
# Every float has both bounds, which also exclude NaN and the infinities.
Amount = Annotated[float, Meta(ge=0, le=MAX_COUNT)]
Seconds = Annotated[float, Meta(ge=0, le=MAX_SECONDS)]
Proportion = Annotated[float, Meta(ge=0, le=1)]
ShortText = Annotated[str, Meta(max_length=64)]
Digest = Annotated[str, Meta(max_length=64)]
DigestPrefix = Annotated[str, Meta(max_length=16)]


class Validated:
    """Base class of everything that `parse` accepts: a `Record`, or a dataclass."""

    __slots__ = ()

    def validate(self) -> None:
        """Raise ValueError if the fields break a rule that their annotations cannot express."""


class Record(msgspec.Struct, Validated, frozen=True):
    """An immutable group of named fields in a message or a file."""

    def replace(self, **changes: Any) -> Self:
        """Return a copy with the given fields changed."""
        return msgspec.structs.replace(self, **changes)


def to_builtins(value: object) -> Any:
    """Convert records to plain maps, for msgpack or JSON. Raises TypeError for a value of an unsupported type."""
    return msgspec.to_builtins(value, enc_hook=_plain_scalar)


def _plain_scalar(value: object) -> object:
    """Convert a scalar from a user's code, such as NumPy's, because msgspec accepts only the exact built-in types."""
    if isinstance(value, Integral):
        return int(value)
    if isinstance(value, Real):
        return float(value)
    if isinstance(value, str):
        return str(value)
    raise TypeError(f"the type {type(value).__name__} is unsupported in a record")


Parsed = TypeVar("Parsed", bound=Validated)


def parse(fields: object, kind: type[Parsed], reason: str) -> Parsed:
    """Build a message or record from a peer's untrusted map.

    Args:
        fields: The result of unpacking msgpack or JSON.
        kind: The class to build.
        reason: The `Malformed.reason` of a failure.

    Raises:
        Malformed: A required field is missing, a value is outside its limits, or a text is not printable.
    """
    try:
        parsed = msgspec.convert(fields, kind)
        _validate([(kind.__name__, parsed)])
    except (msgspec.ValidationError, ValueError, SettingError) as error:  # a Job checks its own bounds
        raise Malformed(reason, f"{kind.__name__}: {error}"[:200]) from None
    return parsed


def _validate(fields: Iterable[tuple[str, Any]]) -> None:
    """Apply the rules that msgspec has no constraint for. Plain maps hold settings, which validate themselves."""
    for name, value in fields:
        kind = type(value)
        if kind is int or kind is float:  # most values, so they skip the slower tests
            continue
        if kind is str:
            if not value.isprintable():
                raise ValueError(f"{name} must be printable text")
        elif kind is tuple:
            _validate(zip(repeat(name), value))
        elif isinstance(value, Validated):
            own_fields = msgspec.structs.asdict(value) if isinstance(value, Record) else vars(value)
            _validate(own_fields.items())
            value.validate()
