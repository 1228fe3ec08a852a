"""Keeps a bug in status reporting from stopping a merge, a log write, a resume or the final save."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from inspect import ismethod
from typing import Any, TypeVar, cast

from ..common.log import Repeats

T = TypeVar("T")


class Guard:
    """Logs exceptions in code that training does not depend on, and carries on.

    Args:
        log: The logger. Without one, exceptions propagate, so that a simulation does not hide bugs.
    """

    def __init__(self, log: Any = None) -> None:
        self.failures: dict[str, str] = {}
        """The latest suppressed exception of each guarded part of the syncer, by the part's name."""
        self._log = log
        self._reports: defaultdict[str, Repeats] = defaultdict(lambda: Repeats(60.0))

    def wrap(self, target: T) -> T:
        """Return a read-only proxy of `target` whose methods return None instead of raising."""
        return cast("T", _Proxy(target, self))

    @contextmanager
    def optional(self, part: str) -> Iterator[None]:
        """Log and suppress any exception in the `with` block. `part` names the block in the log."""
        try:
            yield
        except Exception as error:
            if self._log is None:
                raise
            self.failures[part] = repr(error)
            if self._reports[part].due(time.monotonic()):
                message = "the syncer's status may be incomplete, but merging continues; please report this"
                self._log.exception("telemetry_failed", part=part, message=message)


class _Proxy:
    def __init__(self, target: object, guard: Guard) -> None:
        self._target = target
        self._guard = guard

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._target, name)
        if not ismethod(value):
            return value

        def guarded(*args: Any, **kwargs: Any) -> Any:
            try:
                return value(*args, **kwargs)
            except Exception:  # this runs for every message, and `try` is much cheaper than `with`
                with self._guard.optional(f"{type(self._target).__name__}.{name}"):
                    raise

        setattr(self, name, guarded)  # later calls skip __getattr__
        return guarded
