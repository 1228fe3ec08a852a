"""The leader's lease, which tells spare syncers when to take over.

The lease only affects availability: the log (log.py) keeps a run consistent even if a spare takes over from a healthy
leader. It holds no timestamp. The leader keeps changing it, and a spare measures on its own monotonic clock for how
long it has not changed.
"""

from __future__ import annotations

import fcntl
import math
import os
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import Path
from typing import IO

from ...common.errors import LOST_STORAGE_ADVICE, DilocoError, SettingError, Superseded
from ...common.run import stored
from .log import Log
from .stall import Deadline

KEY = "lease"
LOCK = "lock"
RENEWALS = 4
"""How many times the leading syncer renews its lease within the time after which a spare would take over."""
POLL_SECONDS = 0.5
"""Maximum interval at which a spare reads the lease."""
PATIENCE = 6
"""A leader gets this many lease periods to recover from a stalled loop, a lost broker or a storage outage, before its
lease is allowed to expire.
"""
MAX_SECONDS = 3600.0
"""The longest lease period that a spare accepts from the storage."""
RELEASE_SECONDS = 5.0


@dataclass(frozen=True, kw_only=True)
class LeaseRecord:
    holder: str
    term: int
    seconds: float
    lock: str
    """Identifies the file that the holder keeps locked for as long as its process lives."""
    position: int
    """The number of the holder's last log entry at this renewal. A log that ends earlier has lost entries."""
    renewal: int = 0
    state: str = "held"
    """The lease's state: 'held', 'released', or 'finished' (released at the end of the run)."""
    steps: int = 0
    """The run's length in global steps, if the state is 'finished'."""

    @staticmethod
    def parse(data: bytes) -> LeaseRecord | None:
        """Parse a stored lease. Return None if it is damaged; such a lease expires like any other."""
        try:
            record = stored.decode(data, LeaseRecord)
        except ValueError:
            return None
        return replace(record, seconds=min(MAX_SECONDS, max(0.1, record.seconds)))


def process_name() -> str:
    return f"{socket.gethostname()}:{os.getpid()}"


class Lease:
    """Renews the leader's lease in a background thread, and checks that no other syncer has taken over.

    Attributes:
        superseded: Set once another syncer has taken over.
    """

    def __init__(self, log: Log, directory: Path, seconds: float, warn: Callable[..., None]) -> None:
        """Lock a file in the syncer's local `directory`, and start renewing. `log.take_over()` must have succeeded."""
        self.superseded: Superseded | None = None
        self._log = log
        self._seconds = seconds
        self._warn = warn
        self._lock = _lock(directory, log.term)
        self._record = LeaseRecord(
            holder=process_name(), term=log.term, seconds=seconds, lock=_identity(self._lock), position=log.position
        )
        self._connected_at = time.monotonic()
        self._has_stalled: Callable[[], bool] = Deadline().has_passed  # the recovery comes before the first turn
        self._state = "held"
        self._steps = 0
        self._is_lapsing = False
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="lease", daemon=True)
        self._thread.start()

    def turn(self, *, connected: bool) -> None:
        """Signal that the syncer's loop is alive. Renewals pause if it hangs or has no broker. Raises Superseded."""
        if self.superseded is not None:
            raise self.superseded
        if connected:
            self._connected_at = time.monotonic()
        self._has_stalled = self._is_turn_overdue

    def busy(self, has_stalled: Callable[[], bool]) -> None:
        """Keep renewing through a long blocking operation, until it `has_stalled` or `turn` is called."""
        self._has_stalled = has_stalled

    def _is_turn_overdue(self) -> bool:
        return time.monotonic() - self._connected_at > PATIENCE * self._seconds

    def release(self, *, finished: bool = False, steps: int = 0) -> None:
        """Release the lease, so that spares take over at once, or exit if `finished`. On failure, it just expires."""
        self._steps = steps
        self._state = "finished" if finished else "released"
        self._closing.set()
        self._thread.join(RELEASE_SECONDS)
        self._lock.close()

    def _run(self) -> None:
        try:
            self._renew()
            while not self._closing.wait(self._seconds / RENEWALS):
                self._renew()
            self._renew()
        except Superseded as error:
            self.superseded = error

    def _renew(self) -> None:
        problem = ""
        try:
            self._log.check()
            if self._state == "held" and self._has_stalled():
                problem = "this syncer is stalled or has no broker"
            else:
                renewal = self._record.renewal + 1
                self._record = replace(
                    self._record, renewal=renewal, position=self._log.position, state=self._state, steps=self._steps
                )
                self._log.storage.put(KEY, stored.encode(self._record))
        except Superseded:
            raise
        except (OSError, DilocoError) as error:
            problem = str(error)
        if problem and not self._is_lapsing:
            self._warn("lease_not_renewed", message=f"a spare, if there is one, may take over: {problem}")
        self._is_lapsing = bool(problem)


class Expiry:
    """Decides when a lease has expired. Only time during which the observer saw it unchanged counts."""

    def __init__(self) -> None:
        self._seen: object = None
        self._seen_at = math.inf
        self._unchanged_seconds = 0.0
        self._periods = 1

    def observe(self, seen: object, seconds: float, now: float) -> bool:
        """Record one reading of a lease of `seconds`, and return whether it has expired."""
        gap = max(0.0, now - self._seen_at)
        self._seen_at = now
        if seen != self._seen:
            self._seen = seen
            self._unchanged_seconds = 0.0
            self._periods = 1
        else:  # storage that is slow for this reader is probably slow for the leader too
            self._unchanged_seconds += min(gap, seconds / RENEWALS)
        if gap > seconds:  # after an outage, the leader's request may still be waiting for its timeout
            self._periods = PATIENCE
        return self._unchanged_seconds >= self._periods * seconds


class LeaderState(Enum):
    """The state of the current leader, as a starting or spare syncer sees it."""

    UNKNOWN = auto()
    ALIVE = auto()
    GONE = auto()
    FINISHED = auto()


class LeaseWatch:
    """Polls the lease for a starting or spare syncer, to find out whether the leader is alive. It never writes.

    Attributes:
        record: The lease at the last poll.
        last: The log's last entry at the last poll, for `Log.take_over`.
        is_local: The leader has used the same local directory.
    """

    def __init__(self, log: Log, directory: Path, seconds: float) -> None:
        """Watch the lease in the storage of `log`. `seconds` is the lease period to assume until one has been read."""
        self.record: LeaseRecord | None = None
        self.last = 0
        self.is_local = False
        self._log = log
        self._directory = directory
        self._seconds = seconds
        self._expiry = Expiry()

    @property
    def interval(self) -> float:
        """Seconds to wait between polls."""
        return min(POLL_SECONDS, self._seconds / (2 * RENEWALS))

    def restart(self) -> None:
        """Reset the expiry timer, which gives the leader a full lease period again."""
        self._expiry = Expiry()

    def poll(self, now: float) -> LeaderState:
        """Read the lease and the end of the log, and return the leader's state. Raises OSError or LogDamaged."""
        log = self._log
        previous = self.record
        record = None
        with suppress(FileNotFoundError):
            record = LeaseRecord.parse(log.storage.get(KEY))
        last = log.last()
        if last < self.last:
            raise OSError(f"{log.storage} no longer holds the run's log; restore it, or {LOST_STORAGE_ADVICE}")
        self.record = record
        self.last = last
        if record is None:
            if last == 0:  # the run has never had a leader
                return LeaderState.GONE
            return LeaderState.GONE if self._expiry.observe(last, self._seconds, now) else LeaderState.UNKNOWN
        self._seconds = record.seconds
        self.is_local, is_locked = _probe(self._directory, record.lock)
        has_expired = self._expiry.observe((record, last), record.seconds, now)
        has_left = record.state != "held" or (self.is_local and not is_locked)
        if (has_expired or has_left) and last < record.position:
            raise log.damaged(record.position, "is missing")
        if has_left and log.entry(last).term == record.term:  # otherwise a successor has yet to write its lease
            return LeaderState.FINISHED if record.state == "finished" else LeaderState.GONE
        if has_expired:
            return LeaderState.GONE
        was_renewed = previous is not None and previous != record
        return LeaderState.ALIVE if is_locked or was_renewed else LeaderState.UNKNOWN

    def live_holder(self) -> str | None:
        """Wait until the lease is renewed or expires, and return its holder if it is alive."""
        while (leader := self.poll(time.monotonic())) is LeaderState.UNKNOWN:
            time.sleep(self.interval)
        return self.record.holder if self.record and leader is LeaderState.ALIVE else None


def _lock(directory: Path, term: int) -> IO[bytes]:
    """Lock a new file and rename it to DIRECTORY/lock, because a frozen predecessor may still hold the old one."""
    path = directory / f"{LOCK}-{term}"
    file = None
    try:
        directory.mkdir(parents=True, exist_ok=True)
        file = path.open("wb", buffering=0)
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        with suppress(OSError):  # a full local disk must not prevent a restart
            file.write(f"{os.getpid()}\n".encode())
        path.replace(directory / LOCK)
    except OSError as error:
        if file is not None:
            file.close()
        raise SettingError(
            f"cannot write to {directory}: {error.strerror}; use a writable directory with free space"
        ) from error
    return file


def _identity(file: IO[bytes]) -> str:
    """Return a string that identifies this file on this host. A copy or another host, which lack its lock, differ."""
    status = os.fstat(file.fileno())
    return f"{socket.gethostname()}:{status.st_dev}:{status.st_ino}:{status.st_mtime_ns}"


def _probe(directory: Path, identity: str) -> tuple[bool, bool]:
    """Return whether DIRECTORY/lock is the file with this identity, and if so, whether it is still locked."""
    try:
        with (directory / LOCK).open("rb") as file:
            if _identity(file) != identity:
                return False, False
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True, True
    except OSError:
        return False, False
    return True, False
