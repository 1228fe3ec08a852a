"""Tells learners and launchers that the syncer is alive while work on the whole model blocks its loop."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

from ..common.config import HEARTBEAT_SECONDS, RunSettings
from ..common.log import Silence
from ..common.net.messages import Plane, SyncerHeartbeat
from ..common.process import outcome
from ..common.version import __version__
from .transport import Transport

QUIET_SECONDS = 5.0
"""Work that ends within this time is not announced, since no peer gives up that soon."""


@dataclass
class Wait:
    """The syncer's wait for one long operation."""

    work: str
    """What the syncer does, such as "recovering the run"."""
    has_stalled: Callable[[], bool]
    notices: Silence = field(default_factory=Silence)
    began_at: float = field(default_factory=time.monotonic)
    _had_stalled: bool = False

    def log_if_due(self, log: Any) -> bool:
        """Log the wait at growing intervals, and return whether the operation has stalled."""
        seconds = time.monotonic() - self.began_at
        has_stalled = self.has_stalled()
        is_new_stall = has_stalled and not self._had_stalled  # logged at once, since a spare is about to take over
        self._had_stalled = has_stalled
        if self.notices.report_due(seconds) or is_new_stall:
            message = f"the syncer has been {self.work} for {seconds:.0f} s"
            if has_stalled:
                log.warning("syncer_stalled", message=f"{message}, and makes no progress; check its storage")
            else:
                log.info("syncer_busy", message=message)
        return has_stalled


class KeepAlive:
    """Sends heartbeats in the state "busy", which only postpone timeouts.

    They say nothing about the model, because a recovering syncer may yet find that its storage is outdated.
    """

    def __init__(self, settings: RunSettings, transport: Transport, log: Any) -> None:
        self._transport = transport
        self._log = log
        self._due_at = 0.0
        self._heartbeat = SyncerHeartbeat(
            run=settings.run,
            state="busy",
            term=0,
            syncer=0,
            t=0,
            steps=0,
            step_seconds=0.0,
            settings=settings.to_map(),
            package=__version__,
        )

    @contextmanager
    def during(self, wait: Wait, term: int) -> Iterator[None]:
        """Announce the work in the `with` block, unless it stalls. The block must not use the transport's sockets.

        Args:
            wait: The operation that the block runs or waits for.
            term: The highest known term. The broker replays the last heartbeat, from which a successor learns it.
        """
        done = threading.Event()
        thread = threading.Thread(target=self._announce, args=(wait, term, done), name="keep-alive")
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    def announce_if_due(self, wait: Wait, term: int) -> None:
        """Announce work that is in progress. A caller that needs the sockets uses this, not `during`."""
        has_stalled = wait.log_if_due(self._log)
        now = time.monotonic()
        if now - wait.began_at < QUIET_SECONDS or now < self._due_at or has_stalled:
            return
        self._due_at = now + HEARTBEAT_SECONDS
        self._transport.wait(0.0)  # notices a broker that has restarted
        self._transport.send(replace(self._heartbeat, term=term, sent_at=now), Plane.CONTROL)
        outcome.record_progress()

    def _announce(self, wait: Wait, term: int, done: threading.Event) -> None:
        while not done.wait(HEARTBEAT_SECONDS):
            self.announce_if_due(wait, term)
