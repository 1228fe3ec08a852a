"""The run's progress in global steps, and the training thread's step times. Pure: the time is passed in."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from itertools import pairwise
from operator import lt
from typing import NamedTuple

from ...common.config import HEARTBEAT_SECONDS, SILENT_HEARTBEATS
from ...common.net.messages import SyncerHeartbeat
from ...common.numerics import Ema

MERGES, MEASURED_STEPS = 8, 4
"""The relative speed is measured over this many merges, if they span at least this many local steps."""
OUTLIER = 5.0
"""A step time is capped at this multiple of the average, so that one pause is not mistaken for a slow learner."""


@dataclass(frozen=True)
class Progress:
    """A run's progress. `exact` is the fractional global step, extrapolated since the last heartbeat."""

    exact: float
    steps: int
    """The run's length in global steps (T)."""

    @property
    def step(self) -> int:
        """The current global step (t)."""
        return int(self.exact)

    @property
    def fraction(self) -> float:
        """The completed fraction of the run, from 0 to 1."""
        return min(1.0, self.exact / self.steps) if self.steps else 0.0


class RunClock:
    """Estimates the global step between the syncer's messages. It decreases only if the model is rolled back.

    The run's pacer counts its own steps. The other learners scale theirs by their speed relative to the pacer. In a run
    that does not count steps, all learners extrapolate by time.
    """

    def __init__(self) -> None:
        self.heartbeat: SyncerHeartbeat | None = None
        self._is_pacer = False
        self._t, self._received_at, self._trained = 0, 0.0, 0.0
        """The newest global step from the syncer, its arrival, and this learner's training since, in global steps."""
        self._reported = 0.0
        self._steps, self._step_size = 0, 1.0
        """Local steps, and global steps per local step."""
        self._merges: deque[tuple[int, int]] = deque(maxlen=MERGES)
        """Global and local step at each recent merge."""
        self._steps_at_heartbeat, self._is_cut_off = 0, False

    def receive(self, heartbeat: SyncerHeartbeat, now: float, *, is_pacer: bool = False) -> None:
        if (
            self.heartbeat is not None
            and heartbeat.epoch != self.heartbeat.epoch
            and any(map(lt, heartbeat.versions, self.heartbeat.versions))
        ):
            self._t, self._reported = -1, 0.0  # for example, the storage was restored from a backup
            self._merges.clear()
        if self.heartbeat is None or self.heartbeat.pacer is None or heartbeat.t > self._t + self._trained:
            self._t, self._received_at, self._trained = heartbeat.t, now, 0.0
        last, self.heartbeat, self._is_pacer = self.heartbeat or heartbeat, heartbeat, is_pacer
        # After an outage, the syncer's step is outdated until the pacer has reported or has been replaced.
        if (
            not self._is_cut_off
            or heartbeat.pacer != last.pacer
            or (heartbeat.epoch == last.epoch and heartbeat.t > last.t)
        ):
            self._steps_at_heartbeat, self._is_cut_off = self._steps, False
        if is_pacer:
            self._reported = max(self._reported, heartbeat.t)

    def note_merge(self, t: int, now: float) -> None:
        """Use the global step of a merge, at which the syncer has just heard from the pacer."""
        if self.is_counted and t >= self._t:
            self._t, self._received_at, self._trained = t, now, 0.0
            self._merges.append((t, self._steps))

    def count_step(self, step_seconds: float) -> None:
        """Count a step of this learner, whose steps usually take `step_seconds`."""
        self._steps += 1
        if self._is_pacer:
            self._reported += 1
        elif (heartbeat := self.heartbeat) is not None and heartbeat.pacer is not None:
            spans = [(b[0] - a[0], b[1] - a[1]) for a, b in pairwise(self._merges)]
            # Unlike step times, merges are not distorted by a pause of all learners. Skip those during an own pause.
            ratio = step_seconds / heartbeat.step_seconds if heartbeat.step_seconds else 1.0
            spans = [(theirs, ours) for theirs, ours in spans if theirs <= ratio * ours + MEASURED_STEPS]
            if (own := sum(ours for _, ours in spans)) >= MEASURED_STEPS:
                self._step_size = sum(theirs for theirs, _ in spans) / own
            elif step_seconds and heartbeat.step_seconds:
                self._step_size = step_seconds / heartbeat.step_seconds
            self._trained += self._step_size
            self._is_cut_off = (
                self._steps - self._steps_at_heartbeat - 1
            ) * step_seconds >= SILENT_HEARTBEATS * HEARTBEAT_SECONDS

    @property
    def is_counted(self) -> bool:
        return self.heartbeat is not None and self.heartbeat.starters > 0

    @property
    def is_over(self) -> bool:
        """Whether a run that counts steps wants no more of them."""
        if self.heartbeat is None or not self.is_counted:
            return False
        # After the last step, heartbeats have no pacer but still say "running" until the end is in the syncer's log.
        reached = self._reported if self._is_pacer else self.heartbeat.t
        return self.heartbeat.state in ("draining", "finished") or reached >= self.heartbeat.steps

    @property
    def is_probably_over(self) -> bool:
        """Whether the pacer should have taken the last step by now, although no syncer is reachable to confirm it."""
        heartbeat = self.heartbeat
        return heartbeat is not None and self._is_cut_off and self._t + self._trained >= heartbeat.steps

    def progress(self, now: float) -> Progress:
        heartbeat = self.heartbeat
        if heartbeat is None:
            return Progress(0.0, 0)
        if heartbeat.state == "finished" or self.is_over:
            return Progress(float(heartbeat.t if heartbeat.ended_early else heartbeat.steps), heartbeat.steps)
        since = now - self._received_at if heartbeat.state == "running" else 0.0
        if not self.is_counted:
            ahead = min(since, 2 * HEARTBEAT_SECONDS) / heartbeat.step_seconds if heartbeat.step_seconds else 0.0
            self._reported = max(self._reported, min(heartbeat.t + ahead, float(heartbeat.steps)))
        elif not self._is_pacer:  # time without training does not count, because the pacer may be evaluating too
            ahead = self._trained
            if (
                heartbeat.step_seconds
            ):  # the first of these steps began before the message, which was about one step old
                ahead = max(ahead - max(0.0, self._step_size - 1), min(ahead, since / heartbeat.step_seconds))
            self._reported = min(max(self._reported, self._t + ahead), heartbeat.steps - 1)
        return Progress(float(self._reported), heartbeat.steps)


class StepTimes(NamedTuple):
    """The training thread's timings since the join."""

    started_at: float
    last_step_at: float
    step_seconds: float = 0.0
    """Moving average over inner steps, without the first, which may compile; 0 = none timed yet."""
    inner_seconds: float = 0.0
    session_seconds: float = 0.0


class StepTimer:
    """Splits the training thread's time since the join into inner steps and session calls."""

    def __init__(self, now: float) -> None:
        self.started_at = self.last_step_at = self._left_at = now
        self.step_seconds = self.inner_seconds = self.session_seconds = 0.0
        self._average, self._steps = Ema(share=0.2), 0
        self._unstepped_seconds = 0.0
        """Time of calls without an optimizer step, which counts for the next inner step."""

    @property
    def times(self) -> StepTimes:
        return StepTimes(
            self.started_at, self.last_step_at, self.step_seconds, self.inner_seconds, self.session_seconds
        )

    def enter(self, now: float, *, stepped: bool = True) -> None:
        """Mark the start of a session call. With `stepped`, this also completes an inner step."""
        inner = max(0.0, now - self._left_at)
        self.inner_seconds += inner
        self._left_at = now
        if not stepped:
            self._unstepped_seconds += inner
            return
        inner, self._unstepped_seconds = inner + self._unstepped_seconds, 0.0
        self._steps += 1
        if self._steps > 1:
            most = OUTLIER * self.step_seconds if self._steps > 2 else inner
            self.step_seconds = self._average.take(min(inner, most))
        self.last_step_at = now

    def leave(self, now: float) -> None:
        """Mark the end of a session call, which is the start of the next inner step."""
        self.session_seconds += max(0.0, now - self._left_at)
        self._left_at = now

    def leave_out(self, seconds: float, ours: float = 0.0) -> None:
        """Exclude `seconds` since the last call (an evaluation), of which `ours` count as session time."""
        self._left_at += seconds
        self.session_seconds += ours
