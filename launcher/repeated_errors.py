"""Keeps `diloco up` from printing the same error or warning for every copy, rank and restart of a script."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable

_NOTICE = re.compile(r"\d\d:\d\d:\d\d ((?:note|warning): .*)")
"""A line of learner/terminal.py."""
_MEASUREMENT = re.compile(r"[\d.,]+(?:%| (?:ms|s|min)\b)")
"""A share or a duration. These differ slightly between the copies, even if a notice has the same cause."""


class RepeatedErrors:
    """Lets each error message through once, and replaces its repetitions with a reference to the first."""

    def __init__(self) -> None:
        self._first_names: dict[str, str] = {}
        """The process for which each message was shown."""
        self._notices: defaultdict[str, Counter[str]] = defaultdict(Counter)
        """For each note and warning, how often each process has given it."""

    def without_repetition(self, line: str, name: str) -> str:
        """Return a line of the script `name`, or '' if it is a note or a warning that was shown for another copy."""
        notice = _NOTICE.fullmatch(line)
        if notice is None:
            return line
        counts = self._notices[_MEASUREMENT.sub("", notice[1])]
        times_shown = max(counts.values(), default=0)
        counts[name] += 1
        return notice[1] if counts[name] > times_shown else ""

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
