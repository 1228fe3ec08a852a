"""Background thread that writes checkpoints, so that the syncer's loop never waits for a disk."""

from __future__ import annotations

import copy
import threading
import time
from collections import deque
from functools import partial
from typing import Any

from ...common.log import Repeats
from ..model.global_model import Snapshot
from ..protocol.actions import Event, RecordEvaluation, Save
from ..protocol.bookkeeping import Bookkeeping
from .backend import patiently
from .checkpoint import Checkpoints
from .stall import Watchdog

RETRY_SECONDS = 5.0
"""Initial delay after a failed write; it doubles with each consecutive failure, up to RETRY_LIMIT_SECONDS."""
RETRY_LIMIT_SECONDS = 60.0
EVENTS_KEPT = EVALUATIONS_KEPT = 100


class CheckpointWriter:
    """Writes the latest submitted snapshot. A failure is counted, reported and retried; it is never raised in the loop.

    Holds at most two snapshots: the one being written and the latest pending one.
    """

    def __init__(self, checkpoints: Checkpoints, *, retry_seconds: float = RETRY_SECONDS) -> None:
        self.watchdog = Watchdog()
        self.saved = 0
        self.failures = 0
        self.last_error = ""
        """Error from the latest write; '' if it succeeded."""
        self._checkpoints = checkpoints
        self._retry_seconds = retry_seconds
        self._failures_in_a_row = 0
        self._failing_since = 0.0
        self._changed = threading.Condition()
        self._job: Save | None = None
        self._untried: Save | None = None
        """The latest submitted checkpoint until its first write attempt has ended; otherwise None."""
        self._evaluations: deque[RecordEvaluation] = deque()
        self._evaluation_warnings = Repeats(60.0)
        self._not_before = 0.0
        self._closing = False
        self._events: deque[Event] = deque(maxlen=EVENTS_KEPT)
        self._thread = threading.Thread(target=self._run, name="checkpoints", daemon=True)
        self._thread.start()

    @property
    def saved_at(self) -> float | None:
        """When the newest checkpoint was written, in unix seconds; None if there is none yet."""
        return self._checkpoints.saved_at

    @property
    def healthy(self) -> bool:
        """Whether the latest write succeeded (or none was attempted yet)."""
        return not self.last_error

    @property
    def running(self) -> bool:
        """Whether the writer thread is alive. It exits after `close`, once its last write has ended."""
        return self._thread.is_alive()

    @property
    def settled(self) -> bool:
        """Whether the first attempt to write the latest snapshot has ended, successfully or not."""
        return self._untried is None

    def submit(self, snapshot: Snapshot, bookkeeping: Bookkeeping, *, t: int = 0) -> None:
        """Queue a snapshot without blocking, replacing any older pending one.

        `bookkeeping` is copied, so the caller may keep modifying it.
        """
        job = Save(snapshot, copy.deepcopy(bookkeeping), t)
        with self._changed:
            self._job = self._untried = job
            self._not_before = 0.0
            self._changed.notify()

    def record_evaluation(self, job: RecordEvaluation) -> None:
        """Queue an evaluation without blocking. It is handled before the next checkpoint can delete its model."""
        with self._changed:
            self._evaluations.append(job)
            if len(self._evaluations) > EVALUATIONS_KEPT:  # they pile up behind a slow checkpoint
                self._evaluations.remove(max(self._evaluations, key=lambda each: each.evaluation.loss))
            self._changed.notify()

    def events(self) -> list[Event]:
        """Return the checkpoint, first-failure and recovery events since the last call, oldest first."""
        with self._changed:
            events = list(self._events)
            self._events.clear()
        return events

    def close(self, wait_seconds: float) -> bool:
        """Write what is pending, retrying a failed write once, and stop the thread.

        Returns:
            Whether the last submitted snapshot is durable. False if `wait_seconds` expire first; the write then
            continues (see `running`), and `close` may be called again.
        """
        with self._changed:
            self._closing = True
            self._changed.notify()
        self._thread.join(wait_seconds)
        return not self.running and self.healthy

    def _run(self) -> None:
        while self._run_next():
            pass

    def _run_next(self) -> bool:
        """Wait for a job and run it; False when closing. Holds no reference to a snapshot afterwards."""
        job = self._next()
        with self.watchdog.operation():
            if isinstance(job, Save):
                self._write(job)
            elif isinstance(job, RecordEvaluation):
                self._record(job)
        return job is not None

    def _next(self) -> Save | RecordEvaluation | None:
        """Wait for the next job; None when closing."""
        with self._changed:
            while True:
                if self._evaluations:
                    return self._evaluations.popleft()
                pause = self._not_before - time.monotonic()
                if self._job is not None and (pause <= 0 or self._closing):
                    job, self._job = self._job, None
                    return job
                if self._closing:
                    return None
                self._changed.wait(pause if self._job is not None else None)

    def _record(self, job: RecordEvaluation) -> None:
        try:
            is_kept = self._checkpoints.record_evaluation(job.evaluation, job.log_position)
            problem = "" if is_kept else "its evaluation took longer than the log is kept; raise --checkpoint-every"
        except Exception as failure:  # noqa: BLE001 training continues, and the failure is reported
            problem = _described(failure)
        if problem and self._evaluation_warnings.due(time.monotonic()):
            message = f"the model of step {job.evaluation.step} could not be marked as the best: {problem}"
            with self._changed:
                self._events.append(Event("best_not_kept", {"message": message}, is_warning=True))

    def _write(self, job: Save) -> None:
        began = time.monotonic()
        number = 0
        size = 0
        error = ""
        is_last_attempt = self._closing  # an attempt that began before close() is still retried
        save = partial(self._checkpoints.save, job.snapshot, job.bookkeeping)
        try:
            number, size = patiently(save) if is_last_attempt else save()
        except Exception as failure:  # noqa: BLE001 training continues, and the failure is reported
            error = _described(failure)
        now = time.monotonic()
        with self._changed:
            self.last_error = error
            if self._untried is job:
                self._untried = None
            failed = self._failures_in_a_row
            if error:
                if not failed:
                    self._failing_since = began
                    self._add_event("checkpoint_failed", step=job.t, error=error)
                self.failures += 1
                self._failures_in_a_row += 1
                if self._job is None and not is_last_attempt:
                    pause = min(self._retry_seconds * 2 ** min(failed, 10), RETRY_LIMIT_SECONDS)
                    self._job = job
                    self._not_before = now + pause
                return
            if failed:
                seconds = round(now - self._failing_since, 1)
                self._add_event("checkpoint_recovered", step=job.t, failed=failed, seconds=seconds)
            self._add_event("checkpoint", step=job.t, number=number, bytes=size, seconds=round(now - began, 3))
            self._failures_in_a_row = 0
            self.saved += 1

    def _add_event(self, kind: str, **fields: Any) -> None:
        self._events.append(Event(kind, fields, is_warning=kind == "checkpoint_failed"))


def _described(failure: Exception) -> str:
    return f"{type(failure).__name__}: {failure}"
