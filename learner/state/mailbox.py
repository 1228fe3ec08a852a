"""Mailbox between the training thread and the network thread. No call blocks, except `wait_joined` and `idle`; in a
mesh a boundary also waits for the other processes (mesh/mailboxes.py).
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from ...common.config import RunSettings, TaskSettings
from ...common.errors import DilocoError
from ...common.net.messages import Beat, Call, Who
from ...common.tensors.fragments import Plan
from ..model.static_tensor_changes import StaticChanges
from .counters import Counts
from .logged_metrics import PendingMetrics
from .timing import Progress, RunClock, StepTimes


@dataclass(frozen=True)
class PublicFragment:
    """One fragment of the public model at one version; all processes that hold this version hold the same bits."""

    version: int
    vector: Tensor
    """Flat f32, completely written: any thread and stream may read it."""
    digest: str
    """That of the version, see `version_digest`."""
    contributors: tuple[tuple[str, int, int, int], ...] = ()
    """(name, incarnation, steps_to, tokens_to) of each merged delta; empty if it came as a keyframe."""

    def part_of(self, who: Who) -> Counts | None:
        """The counters up to which learner `who` is merged into it; None if it had no part in this merge."""
        marks = (Counts(steps, tokens) for *merged, steps, tokens in self.contributors if tuple(merged) == who)
        return next(marks, None)


@dataclass(frozen=True)
class Joined:
    """Result of a join: everything a session needs before its first step."""

    plan: Plan
    settings: RunSettings
    task: TaskSettings | None
    """None where learners bring their own model."""
    epoch: int
    t: int
    """Global step at the welcome."""
    public: tuple[PublicFragment, ...]
    """The public model, by fragment."""
    static: bytes
    """Values of the static tensors, in layout order."""
    weights_id: str = ""
    """Identifies the checkpoint from which version 0 was loaded (see checks/loaded_weights.py)."""


@dataclass(frozen=True)
class Arrival:
    """A public fragment that waits to be adopted at the next step boundary."""

    fragment: int
    epoch: int
    public: PublicFragment
    own: Counts | None = None
    """Counters of the learner's own capture that was merged into it."""
    is_delayed: bool = False
    """An outage of the syncer or its storage held it up."""


@dataclass(frozen=True)
class Capture:
    """Copy of a fragment, made by the training thread, to be encoded and sent by the network thread."""

    call: Call
    base_version: int
    public: Tensor
    """The public vector that was adopted last; the delta is the difference to it."""
    theta: Tensor
    """Flat f32 buffer on the device of `public`; the contents of its holes are undefined."""
    since: Counts
    until: Counts
    ready: tuple[torch.cuda.Event, ...]
    """Wait for these before reading `theta`."""


@dataclass(frozen=True)
class UnmergedWork:
    """What a leaving learner hands in. The training thread waits meanwhile, so another thread may read the model."""

    calls: Sequence[Call]
    """See `Counters.last_calls`."""
    capture: Callable[[Call], Capture]
    deadline: float
    """When the notice period ends."""


class TrainingStatus(NamedTuple):
    """Counters and times of the training thread, for Alive."""

    counts: Counts
    times: StepTimes
    loss: float | None
    versions: tuple[int, ...]
    """The adopted version of each fragment."""
    remaining: tuple[int, ...] | None = None
    batches: tuple[int, ...] = ()
    """See `Alive` for both."""


class Boundary(NamedTuple):
    """Everything that waits for the training thread at a step boundary."""

    arrivals: tuple[Arrival, ...]
    calls: tuple[Call, ...]
    reset: bool
    """The arrivals are the whole model and overwrite all of the learner's own progress."""
    nonfinite: bool
    """A loss or a capture held values that are not finite."""
    final: tuple[PublicFragment, ...] | None
    """The final model, once the run is over and its hash was verified."""
    failure: DilocoError | None
    tokens: int | None = None
    """Of the inner step that the learner has made; None = none."""
    preempted: bool = False
    """A process of this learner has received a preemption notice."""
    exhausted: tuple[int, ...] = ()
    """Ranks that have run out of data under DDP's model.join(). Their weights are stale, so nothing is exchanged."""
    is_over: bool = False
    """The run has had its last step, so the learner waits for the final model."""
    may_stop: bool = False
    """This learner has the right to end the run."""


class Mailbox:
    """Two directions: the first group of methods is for the network thread, the second for the training thread.

    Only these methods write the attributes. A public one is written by one of the two threads, and both may read it; a
    private one is read and written under the lock.
    """

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._arrivals: dict[int, Arrival] = {}
        self._calls: tuple[Call, ...] = ()
        self._reset = self._nonfinite = self._wants_reset = False
        self._joined: Joined | None = None
        self._clock = RunClock()
        self._captures: list[Capture] = []
        self.metrics = PendingMetrics()
        # written by the network thread
        self.public: tuple[PublicFragment, ...] = ()
        """The newest public model, by fragment."""
        self.final: tuple[PublicFragment, ...] | None = None
        """The final model, once it has arrived."""
        self.failure: DilocoError | None = None
        """Why the network thread cannot continue."""
        self.beat: Beat | None = None
        """The newest beat."""
        self.waits_for = "a connection to the broker"
        """What a join is waiting for, for log lines and errors."""
        self.refusal = ""
        """Why the connection is rejected, or who does not answer, as a sentence; '' if neither is known."""
        self.broker_refuses = False
        """The broker is reachable but rejects the connection, so a restart would not help."""
        self.slow_downlink = ""
        """Why the join cannot keep up with the run's updates; empty if it can."""
        self.progress_at = 0.0
        """When a join, or the sending of final buffers, last made progress."""
        # written by the training thread
        self.status: TrainingStatus | None = None
        """As of the last boundary; None before it has joined."""
        self.static_changes: StaticChanges | None = None
        """The static tensors that training has changed; None before the session holds the final model."""
        self.preempted_at: float | None = None
        """When this process received a preemption notice."""
        self.may_stop = self.wants_stop = False
        self.unmerged: UnmergedWork | None = None
        self.leaving = ""
        """Why the session leaves; '' while it does not."""

    # --- for the network thread --------------------------------------------------------------------------------------
    def post_joined(self, joined: Joined) -> None:
        with self._changed:
            self._joined, self.public = joined, joined.public
            self._changed.notify_all()

    def fail(self, failure: DilocoError) -> None:
        """The network thread cannot continue; the session's next call raises `failure`. The first failure counts."""
        with self._changed:
            self.failure = self.failure or failure
            self._changed.notify_all()

    def post_beat(self, beat: Beat, now: float, *, is_pacer: bool = False) -> None:
        with self._changed:
            self.beat = beat
            self._clock.receive(beat, now, is_pacer=is_pacer)

    def note_merge(self, t: int, now: float) -> None:
        with self._changed:
            self._clock.note_merge(t, now)

    def counted_step(self, now: float) -> int:
        """The global step that this learner has reached; 0 if the run does not count steps."""
        with self._changed:
            return self._clock.progress(now).step if self._clock.is_counted else 0

    def note_wait(self, what: str) -> None:
        self.waits_for = what

    def note_progress(self, now: float) -> None:
        self.progress_at = now

    def note_slow_downlink(self, problem: str) -> None:
        self.slow_downlink = problem

    def note_refusal(self, sentence: str, *, by_broker: bool = False) -> None:
        self.broker_refuses, self.refusal = by_broker, sentence

    def deliver(self, arrivals: Sequence[Arrival], *, reset: bool = False) -> None:
        """Fragments to adopt. With `reset` they are the whole model, and nothing of the learner's own is kept."""
        newest = {arrival.fragment: arrival for arrival in arrivals}
        self.public = tuple(newest[p].public if p in newest else old for p, old in enumerate(self.public))
        with self._changed:
            self._arrivals |= newest
            self._reset |= reset

    def open_calls(self, calls: Sequence[Call]) -> None:
        with self._changed:
            self._calls = tuple(calls)

    def drop(self) -> None:
        """Drop everything that waits, because the whole model will be replaced."""
        with self._changed:
            self.drop_calls()
            self._arrivals.clear()
            self._reset = False

    def drop_calls(self) -> None:
        """Drop the open calls and their captures. The next deltas include that work."""
        with self._changed:
            self._captures.clear()
            self._calls = ()

    def report_nonfinite(self) -> None:
        with self._changed:
            self._nonfinite = True

    def finish(self, final: Sequence[PublicFragment]) -> None:
        """Hand over the final model."""
        with self._changed:
            self.final = self.public = tuple(final)

    def take_captures(self) -> list[Capture]:
        with self._changed:
            captures, self._captures = self._captures, []
            return captures

    def take_reset_request(self) -> bool:
        with self._changed:
            wants_reset, self._wants_reset = self._wants_reset, False
            return wants_reset

    # --- for the training thread -------------------------------------------------------------------------------------
    def wait_joined(self, seconds: float) -> Joined | None:
        """The result of the join, once; None if it is not there after `seconds`. Raises the failure of the network
        thread.
        """
        with self._changed:
            self._changed.wait_for(lambda: self._joined or self.failure, seconds)
            if self.failure is not None:
                raise self.failure
            joined, self._joined = self._joined, None  # or the whole model of the join would stay in memory
            return joined

    def refuse(self, error: DilocoError) -> DilocoError:
        """This process cannot report a step. Returns the error to raise: in a mesh, all processes raise the same."""
        return error

    def boundary(self, tokens: int | None = None, *, finite: bool = True, leaves: bool = False) -> Boundary:  # noqa: ARG002
        """Take everything that waits.

        tokens: of the inner step that this process has made; None = none. finite: whether its losses are.
        leaves: the session closes. (In a mesh, the others must do so as well.)
        """
        with self._changed:
            arrivals, nonfinite = tuple(self._arrivals.values()), self._nonfinite or not finite
            preempted = self.preempted_at is not None
            taken = Boundary(arrivals, self._calls, self._reset, nonfinite, self.final, self.failure, tokens, preempted)
            self._arrivals = {}
            self._reset = self._nonfinite = False
            return self._counted(taken)

    def _counted(self, boundary: Boundary) -> Boundary:
        """Count the boundary's step, if it has one, and add what concerns the end of the run."""
        with self._changed:
            if boundary.tokens is not None and (status := self.status) and self.beat:
                self._clock.count_step(status.times.step_seconds)
            is_over = self._clock.is_over or self._clock.is_probably_over
            return boundary._replace(is_over=is_over and not boundary.exhausted, may_stop=self.may_stop)

    def agree_to_finish(self) -> None:
        """In a mesh, wait until all ranks have stopped training. Raises SettingError if one takes another step."""

    def idle(self, seconds: float) -> None:
        """Let time pass between two boundaries without a step."""
        time.sleep(seconds)

    def allow_stop(self, *, allowed: bool) -> None:
        self.may_stop = allowed

    def request_stop(self) -> None:
        """Ask the syncer to end the run."""
        self.wants_stop = True

    def newest(self) -> tuple[PublicFragment, ...]:
        """The newest public model, by fragment."""
        return self.public

    def progress(self, now: float) -> Progress:
        with self._changed:
            return self._clock.progress(now)

    def post_status(self, status: TrainingStatus) -> None:
        self.status = status

    def sends(self, fragment: int) -> bool:  # noqa: ARG002
        """Whether the values of a capture are read. (In a mesh, another process may hold the same ones.)"""
        return True

    def put_capture(self, capture: Capture) -> None:
        with self._changed:
            self._captures.append(capture)

    def request_reset(self) -> None:
        """Have every fragment fetched again."""
        with self._changed:
            self._wants_reset = True

    def offer_static(self, changes: StaticChanges) -> None:
        """The session holds the final model; these are the static tensors that training has changed."""
        self.static_changes = changes

    def preempt(self, now: float) -> None:
        """End training at the next step boundary. Safe to call from a signal handler."""
        self.preempted_at = now

    def hand_in(self, work: UnmergedWork) -> None:
        """Offer the last deltas. Call it right before `leave`."""
        self.unmerged = work

    def leave(self, reason: str) -> None:
        """The session leaves. The first reason counts."""
        self.leaving = self.leaving or reason
