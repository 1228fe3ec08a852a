"""Handles step boundaries: the calls to session.step(), in which the learner adopts and captures fragments."""

from __future__ import annotations

from collections.abc import Sequence

from ..common.errors import Diverged, Orphaned, RunStopped
from ..common.log import get_logger
from ..common.net.messages import DeltaRequest
from ..common.process import outcome
from ..common.run.folder import Setup
from .checks.site_buffers import SiteBufferCheck
from .checks.step_checks import StepChecks
from .checks.training_checks import heal_moments
from .exchange import ModelExchange
from .net.link import SessionLink
from .orphan import save_global_model
from .state.lockstep import Lockstep
from .state.mailbox import Arrival, Boundary, PublicFragment
from .step_recorder import StepRecorder
from .tape import LearnerTape

log = get_logger("learner")

FORGIVEN_AFTER_STEPS = 100
"""A learner has diverged if it produces non-finite values again within this many steps of a reset."""
IDLE_SECONDS = 0.02
"""Interval at which a learner that waits for the final model checks for delta requests."""
_NOT_FINITE = (
    "the loss or the parameters became NaN or infinite, so this learner dropped its unmerged work and continued from "
    "the global model; check the learning rate and the data"
)
_EARLY = (
    "the run continues without this learner, whose model holds local weights. If your own script needs the final "
    "model, train until session.step() returns False, or call session.finish() when the data runs out"
)


class BoundaryHandler:
    """Does the work between two steps: loads received fragments, copies requested ones, and detects the run's end.

    After a non-finite loss or capture, the learner is *resetting*: it answers no requests until the network thread has
    fetched the whole global model again, which then replaces all local progress.

    Attributes:
        finished: Whether the model holds the final global weights.
        preempted: Whether a preemption notice ended training before that.
        run_stopped: Whether that notice came from the syncer.
        has_idle_ranks: Whether some ranks of a mesh had run out of data at the last boundary.
    """

    def __init__(
        self,
        link: SessionLink,
        lockstep: Lockstep,
        *,
        exchange: ModelExchange,
        checks: StepChecks,
        buffers: SiteBufferCheck,
        recorder: StepRecorder,
        tape: LearnerTape,
        setup: Setup,
    ) -> None:
        self._link = link
        self._lockstep = lockstep
        self._setup = setup
        self._exchange = exchange
        self._counters = exchange.counters
        self._checks = checks
        self._recorder = recorder
        self._tape = tape
        self._buffers = buffers
        self.finished = self.preempted = self.run_stopped = self.has_idle_ranks = False
        self._is_resetting = False
        self._last_reset_step: int | None = None

    def start(self) -> None:
        """Load the fragments that arrived between the join and the first step, or the final model of a finished run."""
        pending = self._lockstep.boundary()
        if pending.final is not None:
            self._load_final_model(pending.final)
        else:
            self._adopt(pending)
            self._tape.boundary(self._counters.now, pending.arrivals, reset=pending.reset)
        self._checks.steps.end_call()

    def handle(self, pending: Boundary, *, is_idle: bool = False) -> None:
        """Count the step. Then raise a pending failure, load the final model, or exchange fragments with the run.

        `is_idle` means that no further step will follow, so delta requests are answered without waiting for one.
        """
        self.has_idle_ranks = bool(pending.exhausted)
        if pending.tokens is not None:
            self._counters.count(pending.tokens)
        if isinstance(pending.failure, Orphaned):
            raise self._save_global_model(pending.failure, pending.arrivals)
        if pending.failure is not None:
            raise pending.failure
        if pending.final is not None:
            self._load_final_model(pending.final)
        else:
            self._exchange_fragments(pending, is_idle=is_idle)
        self._checks.steps.end_call()
        self.preempted = pending.preempted and not self.finished
        if self.preempted and pending.run_stopped and not self.run_stopped:
            self._report_stopped_run()

    def wait_for_end(self, *, has_data: bool) -> None:
        """Answer delta requests without training, until the run ends or the learner is preempted.

        A learner that `has_data` also returns if the run needs more steps after all. That happens if it assumed during
        an outage that the run was over (see `RunClock.is_probably_over`), or if it takes over another learner's rows.
        """
        began = self._link.now()
        self._recorder.has_data = has_data
        try:
            while not (self.finished or self.preempted):
                keeps_waiting = self.handle_idle()
                self._link.mailbox.idle(IDLE_SECONDS)
                if not keeps_waiting:
                    return
        finally:
            self._recorder.timer.leave_out_wait(self._link.now() - began)

    def handle_idle(self) -> bool:
        """Exchange fragments once while awaiting the final model. Return False if training resumes or is preempted."""
        pending = self._lockstep.boundary()
        resumes_training = self._recorder.has_data and not pending.is_over
        keeps_waiting = not (resumes_training or pending.preempted)
        # In a mesh, a boundary has tokens if another rank has taken a step.
        self.handle(pending, is_idle=keeps_waiting and pending.tokens is None)
        self._link.wake()
        return keeps_waiting

    def mirror_steps(self) -> None:
        """Count the other ranks' steps while this rank is out of data and blocked in DDP's model.join()."""
        for tokens in self._lockstep.mirror():
            self._recorder.timer.enter(self._link.now(), batch_share=self._link.mailbox.work.sizer.batch_share)
            self._counters.count(tokens)
            self._recorder.publish()
            self._tape.boundary(self._counters.now, ())

    def offer_unmerged_work(self, now: float) -> float | None:
        """Hand the work since the last merges to the network thread, because the session is closing early.

        Returns:
            The time by which the upload must end, or None if there is nothing to upload.
        """
        pending = self._lockstep.last_boundary()
        preempted_at = self._link.mailbox.preempted_at
        if pending.failure is not None:
            log.warning("left_without_answers", learner=self._link.me.name, message=str(pending.failure))
        if preempted_at is None and not self.run_stopped:
            log.warning("left_before_the_end", learner=self._link.me.name, message=_EARLY)
        accepts_work = pending.failure is None and pending.final is None
        if not accepts_work:
            return None
        # The weights are left as they are. An arrival would have overwritten its fragment, so that work is dropped.
        overwritten = {arrival.fragment for arrival in pending.arrivals}
        requests = tuple(request for request in pending.requests if request.fragment not in overwritten)
        self._tape.boundary(self._counters.now, (), answered=self._answer(requests))
        deadline = (preempted_at or now) + self._link.config.notice_seconds
        if not (self._is_resetting or pending.nonfinite):
            self._exchange.hand_in(deadline, overwritten)
        return deadline

    # --- exchanging fragments ----------------------------------------------------------------------------------------
    def _exchange_fragments(self, pending: Boundary, *, is_idle: bool) -> None:
        # Non-finite values that appear during a reset come from the weights that it replaces.
        is_newly_nonfinite = pending.nonfinite and not self._is_resetting
        self._adopt(pending, is_waiting=is_idle or pending.is_over)
        if is_newly_nonfinite:
            self._begin_reset()
        self._recorder.publish(is_idle=is_idle)
        room = None if pending.preempted else pending.capture_room  # a preempted learner cannot answer later
        answered = self._answer(pending.requests, is_idle=is_idle, room=room)
        if pending.tokens is not None or pending.arrivals or answered:
            self._tape.boundary(self._counters.now, pending.arrivals, reset=pending.reset, answered=answered)

    def _adopt(self, pending: Boundary, *, is_waiting: bool = False) -> None:
        if not pending.arrivals:
            return
        self._buffers.before_adoption(pending.arrivals)
        with self._checks.low_precision.adoption({arrival.fragment for arrival in pending.arrivals}):
            self._exchange.adopt(pending.arrivals, reset=pending.reset, is_waiting=is_waiting)
        if pending.reset and self._is_resetting:
            self._end_reset()

    def _answer(
        self, requests: tuple[DeltaRequest, ...], *, is_idle: bool = False, room: int | None = None
    ) -> list[DeltaRequest]:
        if not requests or self._is_resetting:
            return []
        answered = self._exchange.answer(requests, is_idle=is_idle, room=room)
        if answered:
            self._link.wake()
        return answered

    # --- recovering from non-finite values ---------------------------------------------------------------------------
    def _begin_reset(self) -> None:
        """Recover from NaN or infinity by fetching the global model again. Raises Diverged if it did so recently."""
        name = self._link.me.name
        step = self._counters.now.steps
        if self._last_reset_step is not None and step - self._last_reset_step <= FORGIVEN_AFTER_STEPS:
            raise Diverged(
                f"{name} has diverged: loss or parameters are not finite at its step {step}, "
                f"{step - self._last_reset_step} steps after a reset to the global model; lower the inner learning rate"
            )
        self._checks.warnings.warn("not_finite", _NOT_FINITE, local_steps=step, loss=self._recorder.losses.value)
        self._is_resetting = True
        self._link.mailbox.request_reset()
        self._link.wake()

    def _end_reset(self) -> None:
        self._is_resetting = False
        self._last_reset_step = self._counters.now.steps
        healed = heal_moments(self._checks.optimizers.all)
        self._recorder.losses.forget_pending()
        log.warning("reset", learner=self._link.me.name, local_steps=self._last_reset_step, moments_cleared=healed)

    # --- endings -----------------------------------------------------------------------------------------------------
    def _load_final_model(self, final: Sequence[PublicFragment]) -> None:
        self._exchange.load_final(final)
        self.finished = True
        outcome.record(outcome.FINISHED)
        self._checks.check_static_tensors()

    def _report_stopped_run(self) -> None:
        self.run_stopped = True
        error = RunStopped.of(self._link.me.run)
        log.warning("run_stopped", learner=self._link.me.name, message=str(error))
        outcome.record(outcome.Outcome(error.exit_code, str(error), is_error=True))

    def _save_global_model(self, failure: Orphaned, arrivals: Sequence[Arrival]) -> Orphaned:
        """Save the newest public model, including `arrivals`, and return an error that names the file."""
        public = list(self._exchange.anchors)
        for arrival in arrivals:
            public[arrival.fragment] = arrival.public
        return save_global_model(
            failure,
            self._lockstep.newest(public),
            link=self._link,
            local_model=self._exchange.local_model,
            setup=self._setup,
            group=self._lockstep.group,
        )
