"""Discovery of the run's epoch and versions: before a syncer publishes, it receives what its peers hold."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass, field

from ..common.log import Silence
from ..common.net.messages import Alive, Beat
from .transport import Transport

WAIT_SECONDS = 0.1
ABSENT_SECONDS = 5.0
"""Time after which an absent broker is reported, and again each time that this time has doubled."""
LEAP = 2**32
"""Maximum by which epochs and versions can exceed those on disk; larger ones are ignored: no message could hold more.
"""
SENDERS = 10_000
"""Maximum number of learners whose versions are kept."""


@dataclass
class KnownEpochs:
    """The epochs and versions that the syncer and the learners of the run published."""

    is_served: bool = False
    """Another syncer sends beats. A single one may be the last of a dead syncer, which the broker has repeated."""
    _reports: dict[str, tuple[int, tuple[int, ...]]] = field(default_factory=dict)
    """Sender -> (epoch, versions) of its last message; '' is the syncer."""

    def take(self, message: object) -> None:
        if isinstance(message, Beat):
            self.is_served = "" in self._reports
            self._reports[""] = (message.epoch, message.versions)
        elif isinstance(message, Alive) and (message.name in self._reports or len(self._reports) < SENDERS):
            self._reports[message.name] = (message.epoch, message.versions)

    @property
    def knows_merges(self) -> bool:
        """Whether any learner holds more than version 0."""
        return any(version for name, (_, versions) in self._reports.items() if name for version in versions)

    def epoch(self, known: int) -> int:
        """The highest epoch received, at least `known`; epochs beyond it by more than LEAP are ignored."""
        return max([known, *(epoch for epoch, _ in self._reports.values() if epoch <= known + LEAP)])

    def version(self, fragment: int, known: int) -> int:
        """The same for the version of a fragment."""
        reported = (versions[fragment] for _, versions in self._reports.values() if fragment < len(versions))
        return max([known, *(version for version in reported if version <= known + LEAP)])


class EpochDiscovery:
    """Receives messages of the run in a thread of its own from its creation on, while the program imports torch. The
    transport belongs to that thread until `survey` or `close` returns.
    """

    def __init__(self, transport: Transport, seconds: float, absent: Callable[[float], None]) -> None:
        """`absent` is called with the seconds without a broker: after 5 s, and then at growing intervals."""
        self._transport, self._seconds, self._absent = transport, seconds, absent
        self._known = KnownEpochs()
        self._wanted, self._closed = threading.Event(), threading.Event()
        self._listening = ThreadPoolExecutor(1, "epoch-discovery").submit(self._listen)

    def survey(self, stopped: Callable[[], bool]) -> KnownEpochs:
        """The epochs and versions received so far, after at least `seconds` with a broker; earlier if `stopped`."""
        self._wanted.set()
        while not self._listening.done() and not stopped():
            wait([self._listening], WAIT_SECONDS)
        self.close()
        self._listening.result()  # raises the thread's failure
        return self._known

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
                if silence.report_due(now - began):
                    self._absent(now - began)
                continue
            silence.end()
            began, heard_since = now, heard_since or now
            for message in self._transport.receive():
                self._known.take(message)
            if self._wanted.is_set() and now - heard_since >= self._seconds:
                break
