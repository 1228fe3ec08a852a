"""Keeps `diloco up` from printing the same error or warning for every copy, rank and restart of a script."""

from __future__ import annotations

import re
import time
from collections.abc import Iterable

_NOTICE = re.compile(r"\d\d:\d\d:\d\d ((?:note|warning): .*)")
"""A line of learner/terminal.py."""
SAME_NOTICE_SECONDS = 60.0
"""If another copy gives the same note or warning after this long, it has a cause of its own."""


class RepeatedErrors:
    """Lets each error message through once, and replaces its repetitions with a reference to the first."""

    def __init__(self) -> None:
        self._first_names: dict[str, str] = {}
        """The process for which each message was shown."""
        self._notices: dict[str, tuple[str, float]] = {}
        """For each note and warning, the process for which it was last shown, and when."""

    def without_repetition(self, line: str, name: str) -> str:
        """Return a line of the script `name`, or '' if it is a note or a warning that another copy has just shown."""
        notice = _NOTICE.fullmatch(line)
        if notice is None:
            return line
        kind = re.sub(r"[\d.]+", "", notice[1])  # the copies' measurements differ slightly
        now = time.monotonic()
        shown_for, shown_at = self._notices.get(kind, (name, now))
        if shown_for != name and now - shown_at < SAME_NOTICE_SECONDS:
            return ""
        self._notices[kind] = name, now
        return notice[1]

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
