"""Encodes the records that a run stores, and defines which storage formats this version can read.

A record is a msgspec Struct or a dataclass, and is stored as a JSON object. A reader ignores unknown fields, and uses
the defaults of missing ones. To store something new, add a field with a default. Never rename or remove a field, or
change its default, because every later version must resume the runs of this one.
"""

from __future__ import annotations

import json
from typing import Any, TypeVar

import msgspec

from ..errors import SettingError
from ..schema import Record, to_builtins

FORMAT = 21
"""The format that this version writes. Increase it only for a change that an older reader must not ignore."""
OLDEST_FORMAT = 19
"""The oldest format that this version reads. Never increase it."""

T = TypeVar("T")


class Versioned(Record, frozen=True, kw_only=True):
    """A record that states its format."""

    format: int


def encode(record: object) -> bytes:
    # msgspec.json would write NaN and infinity as null, and reject file names that are not valid UTF-8.
    return json.dumps(to_builtins(record), separators=(",", ":")).encode()


def decode(data: bytes | memoryview, kind: type[T]) -> T:
    """Parse and validate the result of `encode`. Raises ValueError."""
    try:
        content = json.loads(bytes(data))
    except RecursionError as error:
        raise ValueError(str(error)) from error
    return convert(content, kind)


def convert(content: Any, kind: type[T]) -> T:
    """Validate parsed JSON, and return it as a record. Raises ValueError."""
    try:
        return msgspec.convert(content, kind, str_keys=True)
    except (msgspec.ValidationError, SettingError) as error:  # settings check their own bounds
        raise ValueError(str(error)) from error


def decode_versioned(data: bytes | memoryview, kind: type[T], source: str) -> T:
    """Like `decode`, but check the format first, so that a newer record is not mistaken for a damaged one."""
    require_format(decode(data, Versioned).format, source)
    return decode(data, kind)


def require_format(found: int, source: str) -> None:
    """Raise SettingError if this version cannot read the format of the file or folder `source`."""
    if OLDEST_FORMAT <= found <= FORMAT:
        return
    if found > FORMAT:
        remedy = "install the version that wrote it, or a later one"
    else:
        remedy = "use the version that wrote it to finish the run, or to export its model for a new run"
    raise SettingError(
        f"{source} has format {found}, but this version of the package reads formats {OLDEST_FORMAT} to {FORMAT}; "
        f"{remedy} (see `diloco docs upgrade`)"
    )
