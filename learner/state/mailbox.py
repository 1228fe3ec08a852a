"""The mailbox between the training thread and the network thread.

It carries:

    network thread -> training thread    the result of the join, arrivals, open requests, the final model, a failure,
                                         the syncer's heartbeats (for the run's progress), and connection problems
    training thread -> network thread    captures, the status for heartbeats, logged metrics, requests for a reset
                                         or a stop, and at the end the unmerged work and the reason for leaving

The network thread also reads the user's model, but only while the training thread blocks: in join() through
`InitialModel` (protocol/join.py), and in close() through `UnmergedWork.read_model`.

Only `wait_joined` and `idle` block. In a mesh, the ranks also agree on each boundary (mesh/lockstep.py).
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from torch import Tensor

from ...common.config import RunSettings, TaskSettings
from ...common.data.corpus import Lease
from ...common.errors import DilocoError
from ...common.net.messages import DeltaRequest, SyncerHeartbeat, Who
from ...common.tensors.device import Events
from ...common.tensors.fragments import Plan
from .connection_report import ConnectionReport
from .counters import Counts
from .logged_metrics import PendingMetrics
from .row_tally import RowTally
from .timing import Progress, RunClock, StepTimes
from .work import AssignedWork, AssignmentSnapshot


@dataclass(frozen=True)
class PublicFragment:
    """One fragment of the public model at one version; all processes that hold this version hold the same bits."""

    version: int
    vector: Tensor
    """The fragment's values as a flat f32 vector. No write is pending, so any thread and stream may read it."""
    digest: str
    """The hash that identifies this version; see `version_digest`."""
    contributors: tuple[tuple[str, int, int, int], ...] = ()
    """The learners merged into this version: (name, session id, step count, token count). Empty if fetched in full."""
    step: int = 0
    """The global step at which the syncer sent this version; 0 if unknown."""

    def part_of(self, who: Who) -> Counts | None:
        """Return the step and token counts up to which learner `who`'s work is in this version; None if it is not."""
        marks = (Counts(steps, tokens) for *merged, steps, tokens in self.contributors if tuple(merged) == who)
        return next(marks, None)


@dataclass(frozen=True)
class Joined:
    """The result of a join: the run's settings, fragment plan, global step and current weights."""

    plan: Plan
    settings: RunSettings
    task: TaskSettings | None
    """The settings of the run's built-in task, or None if the learners bring their own model."""
    term: int
    t: int
    """The global step at which the syncer admitted this process."""
    public: tuple[PublicFragment, ...]
    """The global weights that the syncer had published at the time of the join, by fragment."""
    static: bytes
    """The concatenated bytes of the run's frozen parameters and constant buffers, in layout order."""
    weights_id: str = ""
    """Identifies the checkpoint that the run's starting weights came from (see checks/loaded_weights.py)."""


@dataclass(frozen=True)
class Arrival:
    """A fragment version received from the syncer, waiting to be written into the model at the next session.step()."""

    fragment: int
    term: int
    public: PublicFragment
    own: Counts | None = None
    """The step and token counts up to which this learner's work is in this version; None if it did not contribute."""
    is_delayed: bool = False
    """Whether an outage of the syncer or its storage delayed this version."""


@dataclass(frozen=True)
class Capture:
    """Copy of a fragment, made by the training thread, to be encoded and sent by the network thread."""

    request: DeltaRequest
    base_version: int
    anchor: Tensor
    """The values of version `base_version`, which the learner last adopted. The delta is `anchor - theta`."""
    theta: Tensor
    """The copied local weights: flat f32, on the device of `anchor`. The padding between tensors is undefined."""
    since: Counts
    until: Counts
    ready: Events
    """Device events that mark the end of the copy. Wait for them before reading `theta`."""
    decay_shares: tuple[float, ...] = ()
    """The weight decay to leave out of the delta, as in `Delta`."""


@dataclass(frozen=True)
class UnmergedWork:
    """A leaving learner's request that the network thread capture and upload its last deltas."""

    requests: Sequence[DeltaRequest]
    """A locally created request for each fragment to upload, in place of the syncer's; most unmerged work first."""
    read_model: Callable[[DeltaRequest], Capture]
    """Captures a fragment of the user's model, on the network thread. Safe only while the script blocks in close()."""
    deadline: float
    """The time at which the upload is abandoned, because the notice period ends."""


class TrainingStatus(NamedTuple):
    """The training thread's counters and timings, to be sent in `LearnerHeartbeat`, which documents the fields."""

    counts: Counts
    times: StepTimes
    loss: float | None
    versions: tuple[int, ...]
    """For each fragment, the published version that was last applied to the model."""
    remaining: tuple[int, ...] | None = None
    awaits_rows: bool = False
    peak_lr: float = 0.0
    first_losses: int = 0
    optimizer: str = ""


class Boundary(NamedTuple):
    """The training thread's work between two steps: received fragments, delta requests, and reasons to stop."""

    arrivals: tuple[Arrival, ...] = ()
    requests: tuple[DeltaRequest, ...] = ()
    reset: bool = False
    """Whether `arrivals` holds the whole model and must overwrite all local progress."""
    nonfinite: bool = False
    """Whether a loss, or a fragment copied for upload, contained NaN or infinity."""
    final: tuple[PublicFragment, ...] | None = None
    """The final model, once the run is over and its hash was verified."""
    failure: DilocoError | None = None
    tokens: int | None = None
    """Tokens of the inner step that just completed, or None if there was no step."""
    preempted: bool = False
    """Whether any process of this learner has received a preemption notice, such as SIGTERM."""
    exhausted: tuple[int, ...] = ()
    """Ranks that have run out of data under DDP's model.join(). Their weights are stale, so nothing is exchanged."""
    is_over: bool = False
    """Whether the run needs no more steps from this learner, so that the learner waits for the final model."""
    run_stopped: bool = False
    """Whether the learner must leave because the run was stopped, and not because of a local signal."""
    capture_room: int = 0
    """How many final requests may be answered now. The others wait until the network thread has caught up."""


class Mailbox:
    """Passes received fragments and requests from the network thread to the training thread, and uploads back.

    Only these methods write the attributes. Each public attribute has one writing thread, and both threads may read it.
    Private attributes are accessed under the lock.
    """

    def __init__(self, max_queued: int = 1) -> None:
        """At the end of a run, up to `max_queued` fragment copies wait while the network thread encodes others.

        Only the simulator and the replay, which have no such thread, raise that limit.
        """
        self._changed = threading.Condition()
        self._max_queued = max_queued
        self._captures_taken = threading.Event()
        self._arrivals: dict[int, Arrival] = {}
        self._requests: tuple[DeltaRequest, ...] = ()
        self._reset = self._nonfinite = self._wants_reset = False
        self._joined: Joined | None = None
        self._clock = RunClock()
        self._steps_since_status = 0
        self._captures: list[Capture] = []
        self._assignment = AssignmentSnapshot()
        self.work = AssignedWork()
        self.metrics = PendingMetrics()
        self.row_tally = RowTally()
        # written by the network thread
        self.public: tuple[PublicFragment, ...] = ()
        """The newest version of each fragment that has been received from the syncer."""
        self.final: tuple[PublicFragment, ...] | None = None
        """The final model, once it has arrived."""
        self.failure: DilocoError | None = None
        """Why the network thread cannot continue."""
        self.connection = ConnectionReport()
        self.run_stopped = False
        """Whether the syncer has asked this learner to leave, because the run was stopped."""
        self.shard_lease: tuple[Lease | None, float] = None, 0.0
        """The newest lease of shards, and when it arrived. Their readers do not wait for a step boundary."""
        # written by the training thread
        self.status: TrainingStatus | None = None
        """The training thread's counters and timings at the last session.step(); None until the join completes."""
        self.preempted_at: float | None = None
        """When this process received a preemption notice."""
        self.wants_stop = False
        self.unmerged: UnmergedWork | None = None
        self.leaving = ""
        """The reason why the session is leaving; '' until it does."""

    # --- for both threads --------------------------------------------------------------------------------------------
    @property
    def heartbeat(self) -> SyncerHeartbeat | None:
        """The syncer's latest heartbeat."""
        return self._clock.heartbeat

    @property
    def must_leave(self) -> bool:
        """Whether this learner must upload its work and leave, because it was preempted or the run was stopped."""
        return self.preempted_at is not None or self.run_stopped

    def peek(self) -> Boundary:
        """Return the fragments, requests and stop flags that wait for the training thread, without removing them."""
        with self._changed:
            return self._pending(None)

    def _pending(self, tokens: int | None) -> Boundary:
        is_ending = self._clock.is_over or any(request.is_final for request in self._requests)
        return Boundary(
            arrivals=tuple(self._arrivals.values()),
            requests=self._requests,
            reset=self._reset,
            nonfinite=self._nonfinite,
            final=self.final,
            failure=self.failure,
            tokens=tokens,
            preempted=self.must_leave,
            run_stopped=self.run_stopped,
            is_over=is_ending or self._clock.is_probably_over or self.work.is_exhausted,
            capture_room=max(0, self._max_queued - len(self._captures)),
        )

    # --- for the network thread --------------------------------------------------------------------------------------
    def post_joined(self, joined: Joined) -> None:
        """Pass the result of the join to the training thread. The mesh extends this to scatter the static tensors."""
        with self._changed:
            self._joined = joined
            self.public = joined.public
            self._changed.notify_all()

    def fail(self, failure: DilocoError) -> None:
        """Report that the network thread cannot continue. The session's next call raises the first such failure."""
        with self._changed:
            self.failure = self.failure or failure
            self._changed.notify_all()

    def note_run_stopped(self) -> None:
        with self._changed:
            self.run_stopped = True

    def post_heartbeat(self, heartbeat: SyncerHeartbeat, now: float, *, is_pacer: bool = False) -> None:
        with self._changed:
            self._clock.receive(heartbeat, now, is_pacer=is_pacer)

    def post_assignment(self, assignment: AssignmentSnapshot, now: float) -> None:
        """Post this learner's part of the job and of the data, effective at the next session.step()."""
        with self._changed:
            self._assignment = assignment
        if assignment.lease is not None and not assignment.lease.corpus.is_map_style:
            self.shard_lease = assignment.lease, now

    def note_merge(self, t: int, now: float) -> None:
        with self._changed:
            self._clock.note_merge(t, now)

    def status_and_step(self, now: float) -> tuple[TrainingStatus | None, int]:
        """Return the status, and the global step that it has reached if this learner is or becomes the pacer.

        The syncer converts local steps to global ones with this pair, so both must describe the same step. The clock
        counts a step before the learner loads its merged fragments, whereas the status is posted afterward.
        """
        with self._changed:
            # The run's last step needs no correction, because the syncer never counts beyond it.
            lead = 0 if self._clock.is_over else self._steps_since_status
            return self.status, self._clock.counted_step(now) - lead

    def deliver(self, arrivals: Sequence[Arrival], *, reset: bool = False) -> None:
        """Queue received fragments for the model. With `reset`, they are the whole model and replace local progress."""
        newest = {arrival.fragment: arrival for arrival in arrivals}
        self.public = tuple(newest[p].public if p in newest else old for p, old in enumerate(self.public))
        with self._changed:
            self._arrivals |= newest
            self._reset |= reset

    def open_requests(self, requests: Sequence[DeltaRequest]) -> None:
        with self._changed:
            self._requests = tuple(requests)

    def drop(self) -> None:
        """Drop everything that is pending, because the whole model will be replaced."""
        with self._changed:
            self.drop_requests()
            self._arrivals.clear()
            self._reset = False

    def drop_requests(self) -> None:
        """Drop the syncer's open requests and the fragments copied for them. The next deltas include that work."""
        with self._changed:
            self._captures.clear()
            self._requests = ()

    def report_nonfinite(self) -> None:
        with self._changed:
            self._nonfinite = True

    def finish(self, final: Sequence[PublicFragment]) -> None:
        """Pass the final model to the training thread. The mesh extends this to release the other ranks."""
        with self._changed:
            self.final = self.public = tuple(final)

    def take_captures(self) -> list[Capture]:
        with self._changed:
            captures, self._captures = self._captures, []
        if captures:
            self._captures_taken.set()
        return captures

    def take_reset_request(self) -> bool:
        with self._changed:
            wants_reset, self._wants_reset = self._wants_reset, False
            return wants_reset

    # --- for the training thread -------------------------------------------------------------------------------------
    def wait_joined(self, seconds: float) -> Joined | None:
        """Return the result of the join once, or None after `seconds`. Raises the network thread's failure."""
        with self._changed:
            self._changed.wait_for(lambda: self._joined or self.failure, seconds)
            if self.failure is not None:
                raise self.failure
            joined, self._joined = self._joined, None  # or the whole model of the join would stay in memory
            return joined

    def boundary(self, tokens: int | None = None, *, finite: bool = True) -> Boundary:
        """Count a step, and take the received fragments. Delta requests are returned until they are closed.

        Args:
            tokens: Tokens of the inner step that the learner has taken, or None if there was no step.
            finite: Whether its losses are finite.
        """
        with self._changed:
            self.work.assign(self._assignment)
            if tokens is not None:
                self.count_step()
            if not finite:
                self._nonfinite = True
            pending = self._pending(tokens)
            self._arrivals = {}
            self._reset = self._nonfinite = False
            return pending

    def count_step(self) -> None:
        """Advance the estimate of the global step by one step of this learner."""
        with self._changed:
            self.work.count_step()
            if self.status is not None and self.heartbeat is not None:
                self._clock.count_step(self.status.times.step_seconds)
                self._steps_since_status += 1

    def idle(self, seconds: float) -> None:
        """Sleep between polls while the learner waits for the final model. Room for a capture ends the sleep."""
        self._captures_taken.wait(seconds)
        self._captures_taken.clear()

    def request_stop(self) -> None:
        """Ask the syncer to end the run."""
        self.wants_stop = True

    def progress(self, now: float) -> Progress:
        with self._changed:
            progress = self._clock.progress(now)
            if not self._clock.is_over:
                progress = self.work.refine(progress)
            return replace(progress, tokens=self.heartbeat.tokens) if self.heartbeat else progress

    def post_status(self, status: TrainingStatus) -> None:
        with self._changed:
            self.status = status
            self._steps_since_status = 0

    def sends(self, fragment: int) -> bool:  # noqa: ARG002
        """Return whether this process uploads `fragment`: always. The mesh overrides this for ranks with replicas."""
        return True

    def put_capture(self, capture: Capture) -> None:
        with self._changed:
            self._captures.append(capture)

    def request_reset(self) -> None:
        """Ask the network thread to fetch every fragment again."""
        with self._changed:
            self._wants_reset = True

    def preempt(self, now: float) -> None:
        """End training at the next session.step(). Safe to call from a signal handler."""
        self.preempted_at = now

    def hand_in(self, work: UnmergedWork) -> None:
        """Let the network thread read the model and upload the last deltas. Call it right before `leave`."""
        self.unmerged = work

    def leave(self, reason: str) -> None:
        """Mark the session as leaving. The first reason wins."""
        self.leaving = self.leaving or reason
