"""Structured event log of a process: one JSON line per event in a file, one short line on the terminal.

    log = get_logger("syncer")
    log.info("delta_taken", fragment=3, learner="a", round_id=41, seconds=0.018)

    {"ts":"2026-01-31T12:00:01.018Z","level":"info","process":"syncer","event":"delta_taken","fragment":3,...}
    12:00:01 syncer delta_taken fragment=3 learner=a round_id=41 seconds=0.018

The terminal is rate-limited: it shows only a few of a frequent event, while the file has all of them. One event is
always one line, whatever its names and values: control characters are escaped, and the JSON is pure ASCII that every
parser accepts (lone surrogates are escaped, nan and infinity become text). structlog's global configuration is not
changed, because `join()` runs inside a user's program.
"""

from __future__ import annotations

import json
import logging
import math
import os
import sys
import threading
import time
from collections.abc import Callable, Collection, Mapping, MutableMapping
from datetime import datetime, timezone
from pathlib import Path
from typing import Any, cast

import structlog
from structlog.typing import FilteringBoundLogger

from .errors import SettingError
from .printable import encodable, json_value, printable
from .redaction import redact

_THROTTLE_SECONDS = 10.0
_THROTTLE_LINES = 3
"""The terminal shows at most _THROTTLE_LINES lines per event name and learner in _THROTTLE_SECONDS, plus warnings."""
LEVELS = {"debug": 10, "info": 20, "warning": 30, "error": 40, "critical": 50}
_OWN_FIELDS = ("ts", "level", "process", "event")
FIRST_SECONDS = 8.0
"""An unresponsive peer is first reported after this time, and again each time the wait has doubled."""
LONGEST_SECONDS = 600.0
"""Longest interval between two warnings about the same persistent condition."""


def configure(process: str, *, json_file: Path | None = None, level: str = "info", terminal: bool = True) -> None:
    """Set the process's name and its log outputs. Until then, events go to stderr under the logger's own name.

    The call also affects existing loggers, and a second call replaces the outputs. `terminal` enables stderr. Raises
    SettingError if the level is unknown or the file cannot be opened for appending; its folder is created if needed.
    """
    if level not in LEVELS:
        raise SettingError(f"--log-level must be one of {', '.join(LEVELS)}, not {level!r}")
    file = None if json_file is None else _LineFile(json_file)
    old, _outputs.file = _outputs.file, file
    _outputs.process = process
    _outputs.threshold = LEVELS[level]
    _outputs.terminal = terminal
    _outputs.throttle = _Throttle()
    _outputs.describe = lambda _: None
    if old is not None:
        old.close()


def use_sentences(describe: Callable[[Mapping[str, Any]], str | None]) -> None:
    """Show events on stderr as the sentence `describe(event)`: '' hides an event, and None keeps its usual line.

    It lasts until the next configure(). With --log-level debug, all events keep their usual lines.
    """
    _outputs.describe = describe


def get_logger(name: str) -> FilteringBoundLogger:
    """Return the logger of a component. `name` becomes the `part` field unless it is the process's name."""
    wrapped = structlog.wrap_logger(
        _outputs,
        processors=[_drop_below_level, structlog.processors.format_exc_info, _complete],
        part=name,
        wrapper_class=structlog.make_filtering_bound_logger(logging.NOTSET),
        cache_logger_on_first_use=True,
    )
    return cast("FilteringBoundLogger", wrapped)


class _LineFile:
    """Append-only file of complete lines, unbuffered, so that a killed process loses none."""

    def __init__(self, path: Path) -> None:
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            self._descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o644)
        except OSError as error:
            raise SettingError(f"cannot write the log file {path}: {error.strerror}") from error
        self._ends_mid_line = False
        self._is_failing = False

    def write(self, line: str) -> None:
        """Append the line. A full disk loses lines but never stops the process; stderr gets one message per failure."""
        rest = (("\n" if self._ends_mid_line else "") + line + "\n").encode("ascii", "backslashreplace")
        try:
            while rest:
                rest = rest[os.write(self._descriptor, rest) :]
        except OSError as error:
            self._ends_mid_line = True
            if not self._is_failing:
                _to_terminal(f"the log file cannot be written: {error.strerror}; events are lost until it can be")
            self._is_failing = True
        else:
            self._ends_mid_line = self._is_failing = False

    def close(self) -> None:
        os.close(self._descriptor)


class _Throttle:
    """Rate limit of the terminal, per event name and learner."""

    def __init__(self) -> None:
        self._windows: dict[tuple[str, str], tuple[float, int]] = {}
        """Start of the current time window, and number of events in it."""

    def suppressed(self, event: Mapping[str, Any]) -> int | None:
        """Return how many similar events were suppressed before this one, or None to suppress this one."""
        key = (event["event"], str(event.get("learner", "")))
        now = time.monotonic()
        since, count = self._windows.get(key, (now, 0))
        if now - since < _THROTTLE_SECONDS:
            self._windows[key] = (since, count + 1)
            return 0 if count < _THROTTLE_LINES else None
        if len(self._windows) > 1000:  # learners come and go
            self._windows.clear()
        self._windows[key] = (now, 1)
        return max(0, count - _THROTTLE_LINES)


class _Outputs:
    """Writes events to the log file and the terminal. All loggers share one instance, which `configure` changes."""

    def __init__(self) -> None:
        self.process = ""
        self.threshold = LEVELS["info"]
        self.terminal = True
        self.describe: Callable[[Mapping[str, Any]], str | None] = lambda _: None
        self.file: _LineFile | None = None
        self.throttle = _Throttle()
        self.renew_lock()

    def renew_lock(self) -> None:
        """Replace the lock, which after a fork may be held by a thread that does not exist in the child."""
        self._lock = threading.RLock()  # reentrant: a write to the terminal that fails logs an event to the file

    def msg(self, **event: Any) -> None:
        with self._lock:
            self.write_to_file(event)
            if self.terminal:
                self._show(event)

    def write_to_file(self, event: Mapping[str, Any]) -> None:
        with self._lock:
            if self.file is not None:
                self.file.write(json.dumps(event, separators=(",", ":"), allow_nan=False))

    def _show(self, event: Mapping[str, Any]) -> None:
        is_throttled = event["level"] == "info" and self.threshold == LEVELS["info"]
        suppressed = self.throttle.suppressed(event) if is_throttled else 0
        sentence = self.describe(event) if self.threshold > LEVELS["debug"] else None
        if suppressed is not None and sentence != "":
            line = f"{time.strftime('%H:%M:%S')} {printable(sentence)}" if sentence else _human_line(event)
            _to_terminal(line + (f" (and {suppressed} like it)" if suppressed else ""))

    debug = info = warning = error = critical = msg


_outputs = _Outputs()
os.register_at_fork(after_in_child=_outputs.renew_lock)


def _drop_below_level(_: Any, method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    if LEVELS.get(method, LEVELS["error"]) < _outputs.threshold:
        raise structlog.DropEvent
    return event


def _complete(_: Any, method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    """Return a log event with time, level, process and name in front. Clashing fields get a trailing underscore."""
    part = event.pop("part", "")
    process = encodable(_outputs.process or part)
    now = datetime.now(timezone.utc).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    level = method if method in LEVELS else "error"
    name = encodable(str(event.pop("event", "")))
    complete: dict[str, Any] = {"ts": now, "level": level, "process": process, "event": name}
    if part and part != process:
        complete["part"] = part
    for key, value in event.items():
        shown = redact(str(value)) if isinstance(value, str | Path) else value
        complete[f"{key}_" if key in _OWN_FIELDS or key == "part" else encodable(key)] = json_value(shown)
    return complete


def describe_fields(event: Mapping[str, Any], without: Collection[str] = ()) -> str:
    """Return an event's name and its fields as `name key=value ...`."""
    omitted = {*_OWN_FIELDS, "part", "exception", *without}
    fields = (f"{key}={_human_value(value)}" for key, value in event.items() if key not in omitted)
    return " ".join([event["event"], *fields])


def _human_line(event: Mapping[str, Any]) -> str:
    traceback = event.get("exception")
    words = [datetime.now().astimezone().strftime("%H:%M:%S"), event["process"]]
    if LEVELS[event["level"]] > LEVELS["info"]:
        words.append(event["level"].upper())
    line = printable(" ".join([*words, describe_fields(event)]))
    if isinstance(traceback, str):
        line += "".join(f"\n    {printable(row)}" for row in traceback.splitlines())
    return line


def _human_value(value: Any) -> str:
    if isinstance(value, float):
        return f"{value:.4g}"
    if isinstance(value, str):
        bare = value and not any(c in ' "=\\' for c in value)
        return value if bare else '"' + value.replace('"', r"\"") + '"'
    return json.dumps(value, ensure_ascii=False)


def warn_in_file(event: str, **fields: Any) -> None:
    """Log a warning to the log file only, if there is one, because the terminal cannot be written."""
    if _outputs.file is not None and _outputs.threshold <= LEVELS["warning"]:
        _outputs.write_to_file(_complete(None, "warning", {"event": event, **fields}))


def _to_terminal(line: str) -> None:
    stream = sys.stderr
    is_original = stream is sys.__stderr__
    encoding = getattr(stream, "encoding", None) or "ascii"
    try:
        text = line.encode(encoding, "backslashreplace") + b"\n"
        if not is_original:
            stream.write(text.decode(encoding))
        stream.flush()
        # Bypass the interpreter's buffer: text left in it would fail again at exit, and turn the exit code of a user's
        # program into 120.
        while is_original and text:
            text = text[os.write(stream.fileno(), text) :]
    except (OSError, ValueError, AttributeError, RuntimeError):
        # The terminal was closed or its reader has exited: the file still has the line, and training continues.
        return


class Repeats:
    """Schedules the reports of a persistent condition, with exponential backoff."""

    def __init__(self, first_seconds: float, *, due_at: float = -math.inf) -> None:
        """Schedule the first report for `due_at`. Intervals then double from `first_seconds` to LONGEST_SECONDS."""
        self._first = first_seconds
        self._pause = first_seconds
        self._due_at = due_at

    def due(self, now: float) -> bool:
        """Return whether a report is due. Call it only while the condition holds.

        If no call comes for a whole interval after a report was due, the condition has ended, and the backoff resets.
        """
        if now < self._due_at:
            return False
        if now >= self._due_at + self._pause:
            self._pause = self._first
        self._due_at = now + self._pause
        self._pause = min(2 * self._pause, LONGEST_SECONDS)
        return True


class Silence:
    """Schedules warnings about an unresponsive peer. Call `report_due` regularly, and `end` when a message arrives."""

    def __init__(self, first_seconds: float = FIRST_SECONDS) -> None:
        self._first = first_seconds
        self._was_reported = False
        self._repeats = self._fresh()

    def report_due(self, seconds: float) -> bool:
        """Return whether a warning is due, given that the peer has not responded for `seconds`."""
        is_due = self._repeats.due(seconds)
        self._was_reported |= is_due
        return is_due

    def end(self) -> bool:
        """Record that the peer has responded. Return whether a warning was issued, so the recovery can be logged."""
        was_reported, self._was_reported, self._repeats = self._was_reported, False, self._fresh()
        return was_reported

    def _fresh(self) -> Repeats:
        return Repeats(self._first, due_at=self._first)
