"""Records each call to Session.step(), and publishes the training thread's status for the heartbeats."""

from __future__ import annotations

from typing import NamedTuple

from torch import Tensor

from .checks.step_checks import StepChecks
from .checks.training_checks import LossWatch
from .net.link import SessionLink
from .state.counters import Counters, token_count
from .state.mailbox import TrainingStatus
from .state.timing import StepTimer


class Step(NamedTuple):
    """The tokens trained on since the previous call to Session.step(), and whether the losses were finite."""

    tokens: int | None
    """Tokens of the optimizer step, or None if the optimizer has not stepped."""
    is_finite: bool
    """False if a loss was NaN or infinite."""


class StepRecorder:
    """Records the times and losses that the learner's heartbeats report. Only the training thread uses it."""

    def __init__(self, link: SessionLink, counters: Counters, checks: StepChecks) -> None:
        self._link = link
        self._counters = counters
        self._checks = checks
        self.timer = StepTimer(link.now())
        self.losses = LossWatch()
        self.has_data = True
        """False once the script has called finish()."""

    def start(self) -> None:
        """Start timing the first step. Call it when the session is ready, so that the setup is not counted."""
        self.timer = StepTimer(self._link.now())
        self.publish()

    def begin_call(self, tokens: int, loss: float | Tensor | None, *, is_enlarged: bool = False) -> Step:
        """Check and record a call to Session.step(). Raises SettingError if an argument or the model is invalid.

        A step that `is_enlarged` has more rows than the learner's share, as an exception. The run must not plan with
        that size, or it would delay the learning rate's decay as if the learners took fewer steps.
        """
        now = self._link.now()
        earlier_tokens = self._counters.now.tokens + self._checks.steps.pending.count
        counted = self._checks.begin_call(token_count(tokens, earlier_tokens), now)
        is_finite = self.losses.take(loss)
        sizer = self._link.mailbox.work.sizer
        self.timer.enter(
            now,
            stepped=counted is not None,
            batch_share=sizer.batch_share,
            usual_share=sizer.assigned_share if is_enlarged else None,
            divides_rows=sizer.has_divided_rows,
        )
        return Step(counted, is_finite)

    def end_call(self) -> None:
        """Start timing the next step."""
        # The second step is the first that is timed. A short run may be over before the next heartbeat would report it.
        if self._counters.now.steps == 2:
            self._link.wake()
        self.timer.leave(self._link.now())

    def publish(self, *, is_idle: bool = False) -> None:
        """Post the status for the next heartbeat. An idle learner adds the fragments that still have unmerged work."""
        counters = self._counters
        remaining = counters.unmerged() if is_idle else None
        awaits_rows = is_idle and self.has_data and self._link.mailbox.work.assignment.job is not None
        compares_losses = self._link.me.shares_data and not self._link.mailbox.row_tally.counts
        self._link.mailbox.post_status(
            TrainingStatus(
                counters.now,
                self.timer.times,
                self.losses.value,
                counters.versions,
                remaining,
                awaits_rows,
                self._checks.optimizers.peak_lr,
                self.losses.first.checksum if compares_losses else 0,
                self._checks.optimizers.peak_optimizer,
            )
        )
