"""The background thread that writes the whole registry to Redis in one transaction, at most twice per second.

A Redis that was flushed, restarted or frozen, or that lost a key, is therefore complete again within a second of
recovering. The transaction is conditional on the term in Redis, so a deposed syncer cannot overwrite its successor.
Only the hashes of former learners, and the status document that lists them, are left out while they are unchanged and
present, since there can be hundreds.
"""

from __future__ import annotations

import math
import re
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from typing import Any

from redis import WatchError
from structlog.typing import FilteringBoundLogger

from ..errors import SettingError
from ..redaction import redact_url
from .client import FAILURES, connect, explain, is_wrong_type
from .keys import RedisKeys

WRITE_SECONDS = 0.5
"""Pause after a write, and between two attempts while Redis does not answer."""
PAUSE_SHARE = 10
"""Minimum ratio of the pause after a write to its CPU time, so that thousands of fragments do not slow the syncer."""
CLOSE_SECONDS = 3.0
STREAM_EVENTS = 10_000
"""Approximate maximum number of entries in the run's event stream in Redis."""
HISTORY_RECORDS = 20_000
"""Maximum number of records for the run's charts, in Redis and in the syncer's memory. The oldest are dropped."""
WARNING_SECONDS = 60.0
"""Minimum interval between warnings about keys that vanish (for example, because Redis evicts them)."""
COUNTER = re.compile(r"[0-9]{1,14}")
"""Matches a plausible counter in Redis. A longer number, written by another program, could raise the term beyond the
range that messages allow."""


def parse_counter(text: str | None) -> int:
    """Parse a counter from Redis. Return 0 if it is missing or is not a plausible number."""
    return int(text) if text is not None and COUNTER.fullmatch(text) else 0


@dataclass(frozen=True, kw_only=True)
class RegistryContent:
    """A snapshot of all of the run's data that should be in Redis."""

    values: Mapping[str, Mapping[str, str]]
    """Key -> name -> value: the fields of a hash, the members of a sorted set with their scores, or the term."""
    events: tuple[Mapping[str, str], ...]
    """The fields of the run's most recent events, oldest first, for the event stream in Redis."""
    history: tuple[tuple[str, float], ...]
    """This syncer's history records and their times, oldest first."""
    event_count: int
    """Number of events that this syncer has published, including those that `events` no longer holds."""


class RegistryWriter(threading.Thread):
    """Thread that periodically writes `snapshot()` to Redis, and passes events about outages to `report`."""

    def __init__(
        self,
        url: str,
        keys: RedisKeys,
        snapshot: Callable[[], RegistryContent],
        report: Callable[..., None],
        log: FilteringBoundLogger,
    ) -> None:
        super().__init__(name="registry", daemon=True)
        self.connected = False
        """Whether the last write reached Redis."""
        self._url = url
        self._keys = keys
        self._snapshot = snapshot
        self._report = report
        self._log = log
        self._closing = threading.Event()
        self._client: Any = None
        self._written_names: dict[str, frozenset[str]] = {}
        """For each key: the fields or members that may have been written to Redis."""
        self._skippable: dict[str, Mapping[str, str]] = {}
        """The status document and former learners' hashes as of the last write, by key; empty unless it succeeded."""
        self._confirmed_events = 0
        """Number of events known to have reached Redis."""
        self._sent = 0
        self._sent_at = ""
        """The total number of events (`_sent`) and the newest one's timestamp (`_sent_at`) at the last attempted write.
        If Redis has that timestamp, the write succeeded, even if its reply was lost."""
        self._history_at = 0.0
        """Time of the newest history record that has reached Redis."""
        self._lost_since: float | None = None
        self._warned_at = -math.inf
        self._fenced_by = 0

    def run(self) -> None:
        closing = False
        while not closing:
            closing = self._closing.is_set()
            started = time.thread_time()
            try:
                vanished, dropped_events = self._write()
            except WatchError:  # nothing was written, or the connection broke, which the next attempt reports
                self._closing.wait(WRITE_SECONDS)
            except (*FAILURES, SettingError) as error:  # a file that the URL names may be missing for a while
                self._disconnect()
                self._report_lost(error)
                self._closing.wait(WRITE_SECONDS)
            else:
                self._report_success(vanished, dropped_events)
                self._closing.wait(max(WRITE_SECONDS, PAUSE_SHARE * (time.thread_time() - started)))
        self._disconnect()

    def close(self) -> None:
        """Write everything once more and stop. Waits at most CLOSE_SECONDS."""
        self._closing.set()
        self.join(CLOSE_SECONDS)

    def _disconnect(self) -> None:
        if self._client is not None:
            self._client.close()
            self._client = None

    def _write(self) -> tuple[list[str], int]:
        """Write one snapshot. Return the keys that had vanished from Redis, and the number of dropped events."""
        written = self._skippable
        self._skippable = {}
        self._client = self._client or connect(self._url)
        # A Redis that resumes after a freeze still executes the commands of an abandoned connection. It does so before
        # it answers this, so older values cannot overwrite newer ones, and no event is written twice.
        newest_at = self._newest_event_at()
        if newest_at == self._sent_at:
            self._confirmed_events = self._sent
        is_stream_lost = newest_at is None and self._confirmed_events > 0
        snapshot = self._snapshot()
        waiting = snapshot.event_count - self._confirmed_events
        kept = len(snapshot.events)
        events = snapshot.events if is_stream_lost else snapshot.events[max(0, kept - waiting) :]
        self._sent = snapshot.event_count
        self._sent_at = snapshot.events[-1]["at"] if kept else ""
        history = self._missing_history(snapshot.history)
        skippable = {
            key: fields
            for key, fields in snapshot.values.items()
            if key == self._keys.status or fields.get("state") in ("left", "lost")
        }
        skipped = self._up_to_date(skippable, written)
        with self._client.pipeline(transaction=True) as pipe:
            self._begin(pipe, snapshot.values)
            if history:
                pipe.zadd(self._keys.history, history).zremrangebyrank(self._keys.history, 0, -HISTORY_RECORDS - 1)
            vanished = self._execute(pipe, snapshot.values, events, skipped)
        self._skippable = skippable
        self._confirmed_events = self._sent
        self._history_at = max(history.values(), default=self._history_at)
        if is_stream_lost:
            vanished.insert(0, self._keys.events)
        return vanished, max(0, waiting - kept)

    def _up_to_date(self, hashes: Mapping[str, object], written: Mapping[str, object]) -> set[str]:
        """Return the keys of the `hashes` that have not changed since they were `written`, unless one has vanished."""
        unchanged = {key for key, fields in hashes.items() if fields == written.get(key)}
        are_all_present = bool(unchanged) and self._client.exists(*unchanged) == len(unchanged)
        return unchanged if are_all_present else set()

    def _missing_history(self, records: tuple[tuple[str, float], ...]) -> dict[str, float]:
        """Return the history records that Redis lacks: the new ones, or all if the last one written has vanished."""
        key = self._keys.history
        at = self._history_at
        found = _read_unless_wrong_type(self._client.zcount, key, at, at) if records else None
        if found is None:  # a key of another program must not fail the whole transaction
            return {}
        if not found:
            return dict(reversed(records))
        return dict(takewhile(lambda record: record[1] > at, reversed(records)))

    def _newest_event_at(self) -> str | None:
        """Return the timestamp of the newest event in Redis: None if there is none, "" if the key has a wrong type."""
        try:
            newest = self._client.xrevrange(self._keys.events, count=1)
        except FAILURES as error:
            if not is_wrong_type(error):
                raise
            return ""  # the key is another program's; the other keys are written all the same
        return str(newest[0][1].get("at")) if newest else None

    def _begin(self, pipe: Any, values: Mapping[str, Mapping[str, str]]) -> None:
        """Begin a transaction that fails if another syncer writes first. Raise WatchError if Redis's term is higher."""
        keys = self._keys
        term = int(values.get(keys.term, {}).get("term", 0))
        pipe.watch(keys.term)
        stored = parse_counter(_read_unless_wrong_type(pipe.get, keys.term))
        if stored > term:
            if term and stored != self._fenced_by:  # a spare has no term yet
                self._fenced_by = stored
                reason = (
                    f"Redis has term {stored}, so this syncer (term {term}) does not write to it; "
                    f"if no other syncer serves this run, delete the keys {keys.all}"
                )
                self._log.warning("registry_fenced", reason=reason)
            raise WatchError
        inherited = _read_unless_wrong_type(pipe.zrange, keys.learners, 0, -1) if stored < term else None
        pipe.multi()
        for name in set(inherited or ()) - set(values.get(keys.learners, ())):  # not in this syncer's ledger
            pipe.zrem(keys.learners, name)
            with suppress(SettingError):
                pipe.delete(keys.learner(name), keys.learner_metrics(name))

    def _execute(
        self,
        pipe: Any,
        values: Mapping[str, Mapping[str, str]],
        events: tuple[Mapping[str, str], ...],
        skipped: set[str],
    ) -> list[str]:
        checks: list[tuple[int, str, int]] = []  # index of the reply, key, names that it adds if nothing has vanished
        for key in {**self._written_names, **values}:
            if key in skipped:
                continue
            fields = values.get(key, {})
            held = self._written_names.get(key, frozenset())
            has_forgotten_learner = bool(held - fields.keys())
            if has_forgotten_learner or self._keys.is_replaced(key):
                pipe.delete(key)
                held = frozenset()
            if fields:
                if held:
                    checks.append((len(pipe), key, len(fields.keys() - held)))
                self._put(pipe, key, fields)
        for event in events:
            pipe.xadd(self._keys.events, event, maxlen=STREAM_EVENTS, approximate=True)
        self._written_names |= {
            key: self._written_names.get(key, frozenset()) | fields.keys() for key, fields in values.items()
        }
        replies = pipe.execute()
        self._written_names = {key: frozenset(fields) for key, fields in values.items()}
        return [key for index, key, added in checks if int(replies[index]) > added]

    def _put(self, pipe: Any, key: str, fields: Mapping[str, str]) -> None:
        """Queue the write of one key. Its reply counts the newly created entries, which reveals a vanished key."""
        if key == self._keys.term:
            pipe.setnx(key, fields["term"]).set(key, fields["term"])
        elif key in (self._keys.learners, self._keys.fragments):
            pipe.zadd(key, fields)
        else:
            pipe.hset(key, mapping=fields)

    def _report_lost(self, error: Exception) -> None:
        self.connected = False
        if self._lost_since is None:
            self._lost_since = time.monotonic()
            reason = error if isinstance(error, SettingError) else explain(self._url, error)
            self._log.warning("registry_lost", reason=str(reason))

    def _report_success(self, vanished: list[str], dropped_events: int) -> None:
        self.connected = True
        now = time.monotonic()
        if self._lost_since is not None:
            seconds = round(now - self._lost_since, 1)
            self._lost_since = None
            self._log.info(
                "registry_back", seconds=seconds, rewritten_keys=len(vanished), dropped_events=dropped_events
            )
            self._report("registry_back", seconds=seconds, dropped_events=dropped_events)
        elif vanished and now >= self._warned_at + WARNING_SECONDS:
            self._warned_at = now
            reason = f"keys vanished from Redis and were written again, such as {vanished[0]}"
            self._log.warning("registry_lost", url=redact_url(self._url), reason=reason, keys=len(vanished))
            self._report("registry_lost", reason=reason)


def _read_unless_wrong_type(read: Callable[..., Any], *arguments: object) -> Any:
    """Run a Redis read and return its reply, or None if another program has given the key a different type."""
    try:
        return read(*arguments)
    except FAILURES as error:
        if not is_wrong_type(error):
            raise
        return None
