"""Keeps `diloco up` from printing the same error for every copy, rank and restart of a script."""

from __future__ import annotations

from collections.abc import Iterable


class RepeatedErrors:
    """Lets each error message through once, and replaces its repetitions with a reference to the first."""

    def __init__(self) -> None:
        self._first_names: dict[str, str] = {}
        """The process for which each message was shown."""

    def shorten(self, line: str, name: str, errors: Iterable[str]) -> str:
        """Return a line from or about the process `name`, without those of its `errors` that were already shown."""
        # One error can quote another, as when a rank reports why its peer failed.
        error = max((each for each in errors if line.endswith(each)), key=len, default="")
        if not error:
            return line
        if error in self._first_names:
            return f"{line.removesuffix(error)}see {self._first_names[error]}'s error above"
        self._first_names[error] = name
        return line
