"""Registry: a run's status in Redis, written by the syncer and read by `diloco status`.

The registry is a view. The syncer's files and memory are the authority, so nothing waits for Redis: callers queue new
values, and a thread (writer.py) writes them. docs/reference/redis.md explains each field.
"""

from __future__ import annotations

import json
import math
import re
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from itertools import count
from numbers import Integral, Real
from typing import Any, NamedTuple

from structlog.typing import FilteringBoundLogger

from ..printable import printable
from ..run.metrics import Status
from .client import FAILURES, connect, connected, explain, is_wrong_type, wrong_type_advice
from .keys import PREFIX, RedisKeys
from .writer import COUNTER, HISTORY_RECORDS, RegistryContent, RegistryWriter, parse_counter

Value = object
"""A value to store in Redis: text, a number, a bool, None or a list. Other types become text; bytes are refused."""
KEPT_EVENTS = 1_000
"""Maximum number of events that wait while Redis does not answer, and that are written again after a loss of the
stream; the newest are kept."""
TEXT_CHARACTERS = 1_000
OLDER_SYNCER = (
    "this Redis has no current status document, probably because the syncer has version 0.10.0 or earlier; "
    "install the hub's version here, or run `redis-cli HGETALL {}`"
)

_UNIX_TIME = re.compile(r"[0-9]{1,12}(\.[0-9]{1,9})?")
_FRAGMENTS_AT_ONCE = 256


class Registry:
    """Publishes the syncer's status to Redis in the background. Only reads and `close` block; outages never raise."""

    def __init__(self, url: str | None, run: str, log: FilteringBoundLogger) -> None:
        """Start the writer thread, unless `url` is None. Raises SettingError for a malformed URL or run name."""
        self._keys = RedisKeys(run)
        self._url = url
        self._log = log
        self._lock = threading.Lock()
        self._values: defaultdict[str, dict[str, str]] = defaultdict(dict)
        self._events: deque[dict[str, str]] = deque(maxlen=KEPT_EVENTS)
        self._event_count = 0
        self._last_event_at = 0.0
        self._history: deque[tuple[str, float]] = deque(maxlen=HISTORY_RECORDS)
        self._writer: RegistryWriter | None = None
        if url is not None:
            connect(url)  # a malformed URL is an error of the caller, not of the thread
            self._writer = RegistryWriter(url, self._keys, self._snapshot, self.event, log)
            self._writer.start()

    def publish_document(self, status: Status) -> None:
        """Replace the document that `read_status` returns."""
        text = status.encode()
        with self._lock:
            self._values[self._keys.status] = {"json": text}

    def publish_run(self, **fields: Value) -> None:
        """Update these metrics of the run, and keep the others. None and non-finite numbers become empty."""
        self._put(self._keys.metrics, fields)

    def publish_learner(self, name: str, last_seen_unix: float, **fields: Value) -> None:
        self._put(self._keys.learner_metrics(name), fields)
        self._put(self._keys.learners, {name: last_seen_unix})

    def publish_run_overview(self, overview: Mapping[str, str], warnings: Mapping[str, str]) -> None:
        """Replace the run's overview and its warnings, in the same write."""
        with self._lock:
            self._values[self._keys.run] = dict(overview)
            self._values[self._keys.warnings] = {kind: _text(message) for kind, message in warnings.items()}

    def publish_learner_overview(self, name: str, overview: Mapping[str, str]) -> None:
        """Replace a learner's overview."""
        with self._lock:
            self._values[self._keys.learner(name)] = dict(overview)

    def publish_fragment(self, fragment: int, *, merged_at: float = 0.0, **fields: Value) -> None:
        """Update a fragment's hash. `merged_at` is the Unix time of its last merge by this syncer, or 0."""
        self._put(self._keys.fragment(fragment), {"merged_at": merged_at, **fields})
        self._put(self._keys.fragments, {str(int(fragment)): merged_at})

    def write_term(self, term: int) -> None:
        """Publish this syncer's term. All writes pause while Redis has a newer syncer's term."""
        self._put(self._keys.term, {"term": term})

    def forget_learner(self, name: str) -> None:
        """Remove a learner from Redis. A later `publish_learner` adds it again."""
        with self._lock:
            self._values.pop(self._keys.learner(name), None)
            self._values.pop(self._keys.learner_metrics(name), None)
            self._values[self._keys.learners].pop(name, None)

    def event(self, kind: str, /, **fields: Value) -> None:
        """Append an event to the stream, with `fields`, `kind` and a unique `at` timestamp in Unix seconds."""
        texts = {name: _text(value) for name, value in fields.items() if value is not None}
        with self._lock:
            self._event_count += 1
            self._last_event_at = max(time.time(), self._last_event_at + 2e-6)
            self._events.append({"at": f"{self._last_event_at:.6f}", **texts, "kind": _text(kind)})

    def append_history(self, line: str, at: float) -> None:
        """Add a record of the run's history. Its Unix time `at` must be later than that of the previous one."""
        if self._writer is not None:
            with self._lock:
                self._history.append((line, at))

    def _put(self, key: str, fields: Mapping[str, Value]) -> None:
        texts = {name: _text(value) for name, value in fields.items()}
        with self._lock:
            self._values[key].update(texts)

    def _snapshot(self) -> RegistryContent:
        with self._lock:
            values = {key: dict(fields) for key, fields in self._values.items()}
            events = tuple(self._events)
            event_count = self._event_count
            history = tuple(self._history)
        if self._keys.metrics in values:
            values[self._keys.metrics]["updated_at"] = f"{time.time():.3f}"
        return RegistryContent(values=values, events=events, event_count=event_count, history=history)

    def stored_term(self) -> int:
        """Return the syncer's term in Redis; 0 if there is none, or no reply within a second."""
        return parse_counter(self._read(lambda view: view.read([("get", self._keys.term)])[0]))

    def stored_step(self) -> int:
        """Return the global step in Redis, or 0 if there is none or Redis does not answer within a second."""
        return parse_counter(self._read(lambda view: view.read([("hget", self._keys.metrics, "step")])[0]))

    def stored_versions(self) -> dict[int, int]:
        """Return the version of each fragment that Redis has, or {} if it does not answer within a second."""
        return self._read(lambda view: view.versions(self._keys)) or {}

    def close(self) -> None:
        """Flush pending values to Redis and stop the writer thread. Waits at most 3 s."""
        if self._writer is not None:
            self._writer.close()

    def _read(self, query: Callable[[_RedisView], Any]) -> Any:
        if self._url is None:
            return None
        with connect(self._url) as client:
            view = _RedisView(client)
            try:
                return query(view)
            except FAILURES as error:
                view.notes.append(str(explain(self._url, error)))
                return None
            finally:
                for note in view.notes:
                    self._log.warning("registry_unreadable", reason=note)


class StoredStatus(NamedTuple):
    """The result of `read_status`. All fields are empty for a run that is not in Redis."""

    status: Status | None = None
    updated_at: float | None = None
    """Unix time of the syncer's last write. A separate thread writes, so this advances even if the main loop hangs."""
    notes: Sequence[str] = ()
    """Messages that say what could not be read, and what to do."""


def read_status(url: str, run: str) -> StoredStatus:
    """Read and validate the status document of `run`.

    Raises:
        PeerLost: Redis does not respond.
        SettingError: The URL or the credentials are wrong.
    """
    keys = RedisKeys(run)
    with connected(url) as client:
        view = _RedisView(client)
        times, text = view.read([("hmget", keys.metrics, "started_at", "updated_at"), ("hget", keys.status, "json")])
    started_at, updated_at = times or (None, None)
    try:
        status = None if text is None else Status.from_json(json.loads(text, object_hook=_displayable))
    except (ValueError, RecursionError) as error:
        note = f"{keys.status} is invalid ({error}); if the run does not write it again, delete it"
        return StoredStatus(notes=[note, *view.notes])
    # An older syncer writes only the hashes, and leaves any document of a newer predecessor in place.
    is_from_older_syncer = started_at is not None and (status is None or started_at != _text(status.run.started_at))
    if is_from_older_syncer:
        return StoredStatus(notes=view.notes or [OLDER_SYNCER.format(keys.run)])
    valid_time = _UNIX_TIME.fullmatch(updated_at or "")
    return StoredStatus(status=status, updated_at=float(valid_time[0]) if valid_time else None, notes=view.notes)


def read_history(url: str, run: str, after: float) -> list[str]:
    """Return the JSON records of a run's history that are newer than the Unix time `after`."""
    with connected(url) as client:
        (lines,) = _RedisView(client).read([("zrangebyscore", RedisKeys(run).history, f"({after}", "+inf")])
    return list(lines or ())


def list_runs(url: str) -> list[str]:
    """Return the sorted names of all runs in Redis. Raises PeerLost or SettingError if it cannot be read."""
    with connected(url) as client:
        keys = [key.split(":") for key in client.scan_iter(match=f"{PREFIX}*:metrics", count=1000)]
    return sorted(parts[1] for parts in keys if len(parts) == 3)


class _RedisView:
    """Reads a run's keys defensively, because other programs may write to the same Redis."""

    def __init__(self, client: Any) -> None:
        self.notes: list[str] = []
        """Notes for the user that say what was omitted, why, and what to do."""
        self._client = client

    def read(self, commands: Sequence[tuple[Any, ...]]) -> list[Any]:
        """Run commands whose first argument is a key. A reply is None if that key has a different type."""
        pipe = self._client.pipeline(transaction=False)
        for name, *arguments in commands:
            getattr(pipe, name)(*arguments)
        return [
            self._checked_reply(str(command[1]), reply)
            for command, reply in zip(commands, pipe.execute(raise_on_error=False), strict=True)
        ]

    def versions(self, keys: RedisKeys) -> dict[int, int]:
        """Read each fragment's version. Their number is unknown, so read in batches until one is empty."""
        found: dict[int, int] = {}
        for start in count(0, _FRAGMENTS_AT_ONCE):
            texts = self.read([("hget", keys.fragment(start + i), "version") for i in range(_FRAGMENTS_AT_ONCE)])
            found |= {start + i: int(text) for i, text in enumerate(texts) if COUNTER.fullmatch(text or "")}
            if not any(texts):
                break
        return found

    def _checked_reply(self, key: str, reply: Any) -> Any:
        if is_wrong_type(reply):
            self.notes.append(wrong_type_advice(key))
            return None
        if isinstance(reply, Exception):
            raise reply
        return reply


def _text(value: Value) -> str:
    """Format a value for Redis: bools are 0 or 1, lists are space-separated, None and non-finite numbers are empty."""
    if value is None:
        return ""
    if isinstance(value, Integral):
        return str(int(value))
    if isinstance(value, Real):
        return format(float(value), ".13g") if math.isfinite(value) else ""  # unix seconds keep their milliseconds
    if isinstance(value, list | tuple):
        return " ".join(_text(inner) for inner in value[:TEXT_CHARACTERS])[:TEXT_CHARACTERS]
    if isinstance(value, bytes | bytearray | memoryview):
        raise TypeError("a registry's value is text or a number, not bytes")
    return printable(str(value)[:TEXT_CHARACTERS])


def _displayable(fields: dict[str, Any]) -> dict[str, Any]:
    """Shorten and escape the texts of a JSON object, and replace its non-finite numbers with None."""
    for name, value in fields.items():
        if isinstance(value, str):
            fields[name] = printable(value[:TEXT_CHARACTERS])
        elif isinstance(value, float) and not math.isfinite(value):
            fields[name] = None
    return fields
