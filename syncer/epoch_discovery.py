"""Listen to peers before publishing, to detect that the syncer's storage is empty or outdated."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass, field, replace
from itertools import compress

from ..common.config import HEARTBEAT_SECONDS, SILENT_HEARTBEATS
from ..common.log import Silence
from ..common.net.messages import LearnerHeartbeat, SyncerHeartbeat, Who
from .transport import Transport

WAIT_SECONDS = 0.1
ABSENT_SECONDS = 5.0
"""Delay before the first warning about an absent broker. The delay doubles after each warning."""
LEAP = 2**32
"""Epochs and versions that exceed the stored ones by more than this are ignored, so that they cannot overflow a
message.
"""
SENDERS = 10_000
"""Maximum number of learners whose versions are kept."""
DIGESTS = 32
"""Maximum number of digests kept per learner."""


def is_ahead(versions: Sequence[int], stored: Sequence[int]) -> bool:
    return any(own < version <= own + LEAP for version, own in zip(versions, stored, strict=False))


@dataclass
class KnownEpochs:
    """The epochs and versions that the syncer and the learners of the run published."""

    is_served: bool = False
    """Whether another syncer is sending heartbeats. One is not enough: the broker replays a dead syncer's last one."""
    _reports: dict[str, tuple[int, tuple[int, ...]]] = field(default_factory=dict)
    """Sender -> (epoch, versions) of its last message; '' is the syncer."""
    _learners: dict[str, tuple[float, int, tuple[str, ...]]] = field(default_factory=dict)
    """Name -> (time, incarnation, digests) of its last report. Version 0 is excluded, since runs can share it."""

    def take(self, message: object, now: float = 0.0) -> None:
        if isinstance(message, SyncerHeartbeat):
            self.is_served = "" in self._reports
            self._reports[""] = (message.epoch, message.versions)
        elif isinstance(message, LearnerHeartbeat) and (message.name in self._reports or len(self._reports) < SENDERS):
            self._reports[message.name] = (message.epoch, message.versions)
            merged = tuple(compress(message.digests, message.digest_versions))[:DIGESTS]
            self._learners[message.name] = (now, message.incarnation, merged)

    @property
    def knows_merges(self) -> bool:
        """Whether any learner holds a version after version 0."""
        return any(version for name, (_, versions) in self._reports.items() if name for version in versions)

    def epoch(self, known: int) -> int:
        """Return the highest epoch received, and at least `known`. Epochs above `known + LEAP` are ignored."""
        return max([known, *(epoch for epoch, _ in self._reports.values() if epoch <= known + LEAP)])

    def learners_ahead(self, stored: Sequence[int], stored_epoch: int = 0, members: Collection[str] = ()) -> list[str]:
        """Return the learners with newer versions than `stored`, if they are the majority of those that hold a model.

        One key can use any number of names, so one of the stored `members` with nothing newer outweighs them all.
        """
        reports = {name: report for name, report in self._reports.items() if name and report[1]}
        if any(name in reports and not is_ahead(reports[name][1], stored) for name in members):
            return []
        ahead = [name for name, (epoch, held) in reports.items() if epoch >= stored_epoch and is_ahead(held, stored)]
        return sorted(ahead) if 2 * len(ahead) > len(reports) else []

    def strangers(self, members: Collection[Who], digests: Collection[str], now: float) -> list[str]:
        """Return the live learners that hold merges, unless any is one of `members` or holds one of `digests`."""
        live = {
            (name, n): held
            for name, (at, n, held) in self._learners.items()
            if now - at < SILENT_HEARTBEATS * HEARTBEAT_SECONDS
        }
        if any(who in members or any(each in digests for each in held) for who, held in live.items()):
            return []
        return sorted(name for (name, _), held in live.items() if held)

    def copy(self) -> KnownEpochs:
        return replace(self, _reports=self._reports.copy(), _learners=self._learners.copy())


class EpochDiscovery:
    """Receives the run's messages in a thread while the syncer imports torch, waits as a spare, and recovers.

    That thread owns the transport until `close` returns.
    """

    def __init__(self, transport: Transport, seconds: float, absent: Callable[[float], None]) -> None:
        """Start listening. `absent` is called with the seconds without a broker: after 5 s, then with backoff."""
        self._transport, self._seconds, self._absent = transport, seconds, absent
        self._known = KnownEpochs()
        self._heard_seconds = 0.0
        self._connected, self._closed = threading.Event(), threading.Event()
        self._listening = ThreadPoolExecutor(1, "epoch-discovery").submit(self._listen)

    def wait_for_broker(self, seconds: float) -> bool:
        if self._listening.done():
            self._listening.result()  # raises the thread's failure
        return self._connected.wait(seconds)

    def survey(self, stopped: Callable[[], bool], seconds: float = math.inf) -> KnownEpochs:
        """Return what has been received, after listening for the configured time or `seconds`, whichever is less."""
        while self._heard_seconds < min(seconds, self._seconds) and not stopped():
            if wait([self._listening], WAIT_SECONDS).done:
                self._listening.result()
                break
        return self._known.copy()

    def close(self) -> None:
        self._closed.set()
        wait([self._listening])

    def _listen(self) -> None:
        began, silence = time.monotonic(), Silence(ABSENT_SECONDS)
        heard_since: float | None = None
        while not self._closed.is_set():
            self._transport.wait(WAIT_SECONDS)
            now = time.monotonic()
            if not self._transport.proven:
                heard_since = None
                self._connected.clear()
                if silence.report_due(now - began):
                    self._absent(now - began)
                continue
            silence.end()
            began, heard_since = now, heard_since or now
            for message in self._transport.receive():
                self._known.take(message, now)
            self._heard_seconds = now - heard_since
            self._connected.set()
