"""The run's progress in global steps, and the training thread's step times. Pure: the time is passed in."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from itertools import pairwise
from operator import lt
from statistics import median_low
from typing import NamedTuple

from ...common.config import HEARTBEAT_SECONDS, OUT_OF_TIME, SILENT_HEARTBEATS
from ...common.data.plan import decay_delay
from ...common.net.messages import SyncerHeartbeat, TimeBudget
from ...common.numerics import Ema

MERGES = 8
MEASURED_STEPS = 4
"""The ratio of global to local steps is measured over the last MERGES merges.

If those span fewer than MEASURED_STEPS local steps, it is estimated from step times instead.
"""
OVERSHOOT_FRACTION = 0.05
OVERSHOOT_SECONDS = 5.0
"""An estimate of the global step is taken back if it is ahead by this fraction of the run, and by this much training.

A smaller lead may come from a delayed message, so the estimate only waits for the run to catch up.
"""
OUTLIER = 5.0
"""A step time is capped at this multiple of the average, so that one pause is not mistaken for a slow learner."""


@dataclass(frozen=True)
class Progress:
    """A run's progress. `exact` is the fractional global step, extrapolated since the last heartbeat."""

    exact: float
    steps: int
    """The run's length in global steps (T)."""
    learners: float = 1.0
    """The effective number of learners that share the run's job, if the learning rate is scaled for them."""
    due: float = 0.0
    """With --max-time: the global step that the run would have to be at to take all of its steps in time."""
    start_fraction: float = 0.0
    """If the learners share a job: the `fraction` of the script's checkpoint from which the run has started."""
    start_delay: float = 0.0
    """The `delay` of that checkpoint."""
    tokens: int = 0
    """The tokens that all learners have trained on in this run, as of the syncer's latest heartbeat."""

    @property
    def step(self) -> int:
        """The current global step (t)."""
        return int(self.exact)

    @property
    def fraction(self) -> float:
        """The completed fraction of the run, from 0 to 1: of its steps, or of its --max-time if that is more."""
        return min(1.0, max(self.exact, self.due) / self.steps) if self.steps else 0.0

    @property
    def delay(self) -> float:
        """By how much the learning rate's decay lags `fraction`, because the learners divide the steps; from 0 to 1."""
        return decay_delay(self.fraction, self.learners, self.start_fraction, self.start_delay)

    def state_dict(self) -> dict[str, float]:
        """Return how far the job has come. Save it with the weights, and pass it as `Job(start=...)` to continue."""
        return {"fraction": self.fraction, "delay": self.delay}


class BudgetClock:
    """Extrapolates the used share of --max-time between heartbeats, and through an outage of the syncer."""

    def __init__(self) -> None:
        self._budget: TimeBudget | None = None
        self._received_at = self._fraction = 0.0

    def receive(self, budget: TimeBudget | None, now: float) -> None:
        if budget == self._budget:
            return  # the broker replays the last heartbeat whenever someone subscribes
        has_same_limit = budget and self._budget and budget.max_seconds == self._budget.max_seconds
        if not has_same_limit:
            self._fraction = 0.0
        self._budget = budget
        self._received_at = now

    def fraction(self, now: float) -> float:
        """Return the used share of --max-time, from 0 to 1. It never decreases unless the limit changes."""
        if (budget := self._budget) is not None:
            used_seconds = budget.used_seconds + (now - self._received_at if budget.is_counting else 0.0)
            self._fraction = min(1.0, max(self._fraction, used_seconds / budget.training_seconds))
        return self._fraction


class RunClock:
    """Estimates the global step between the syncer's messages.

    A global step is a step of one learner, the pacer, which simply counts its own (docs/method/overview.md).

    The other learners scale their own steps. If the recent merges were 24 global steps and 12 local steps apart, a
    local step is worth 2 global steps, and three of them after a merge at step 100 make about 106. Time alone adds
    nothing: while this learner evaluates, the pacer is probably evaluating too.

    That estimate is wrong if the pacer has died or a step time is misleading, so it only drives this learner's
    schedule. If this learner becomes the pacer, the run continues from `counted_step`: 103 in the example.
    The estimate decreases only if the model is rolled back, or a merge shows that it is far too high.

    Attributes:
        heartbeat: The syncer's latest heartbeat.
    """

    def __init__(self) -> None:
        self.heartbeat: SyncerHeartbeat | None = None
        self._budget = BudgetClock()
        self._is_pacer = False
        self._estimate = 0.0
        """The highest estimate of the global step so far, which keeps the reported progress from going backward."""
        self._counted = 0.0
        """Like `_estimate`, except that a local step is never worth more than one global step."""
        # The global step from which the estimate extrapolates, and when it arrived from the syncer.
        self._reported_step = 0
        self._reported_at = 0.0
        self._trained = 0.0
        """This learner's training since the syncer last reported a step, converted to global steps."""
        self._local_steps = self._local_steps_at_report = 0
        self._step_size = 1.0
        """Global steps per local step."""
        self._merges: deque[tuple[int, int]] = deque(maxlen=MERGES)
        """Global and local step at each recent merge."""
        self._local_steps_at_heartbeat = 0
        self._is_cut_off = False
        """Whether this learner has trained for several heartbeat intervals without an update of the global step."""

    def receive(self, heartbeat: SyncerHeartbeat, now: float, *, is_pacer: bool = False) -> None:
        is_first = self.heartbeat is None
        previous = self.heartbeat or heartbeat
        self.heartbeat = heartbeat
        self._is_pacer = is_pacer
        self._budget.receive(heartbeat.time_budget, now)
        is_same_syncer = heartbeat.term == previous.term
        if not is_same_syncer and any(map(lt, heartbeat.versions, previous.versions)):
            # A rollback: for example, the storage was restored from a backup.
            self._reported_step = -1
            self._estimate = 0.0
            self._counted = 0.0
            self._merges.clear()

        # A heartbeat repeats the pacer's last report, which may be older than that step plus the training since.
        is_ahead = heartbeat.t > self._reported_step + self._trained
        if is_first or previous.pacer is None or is_ahead:
            self._set_reported_step(heartbeat.t, now)

        # After an outage, the syncer's step is outdated until the pacer has reported or has been replaced.
        pacer_has_reported = is_same_syncer and heartbeat.t > previous.t
        if pacer_has_reported or heartbeat.pacer != previous.pacer:
            self._is_cut_off = False
        if not self._is_cut_off:
            self._local_steps_at_heartbeat = self._local_steps

        if is_pacer:
            self._counted = max(self._counted, heartbeat.t)

    def note_merge(self, t: int, now: float) -> None:
        """Restart the estimate of the global step from `t`, the accurate value that comes with a merge."""
        if t >= self._reported_step:
            self._set_reported_step(t, now)
            self._merges.append((t, self._local_steps))
        self._correct_overshoot()

    def count_step(self, step_seconds: float) -> None:
        """Count a step of this learner, whose steps usually take `step_seconds`."""
        self._local_steps += 1
        if self._is_pacer:
            self._counted += 1
        elif self.heartbeat is not None and self.heartbeat.pacer is not None:
            self._update_step_size(step_seconds, self.heartbeat.step_seconds)
            self._trained += self._step_size
            # The heartbeat arrived during a step, so only the later steps passed without one.
            silent_steps = self._local_steps - self._local_steps_at_heartbeat - 1
            self._is_cut_off = silent_steps * step_seconds >= SILENT_HEARTBEATS * HEARTBEAT_SECONDS

    @property
    def is_over(self) -> bool:
        """Whether the run needs no more steps."""
        if self.heartbeat is None or not self.heartbeat.steps:
            return False  # it has no length yet
        # After the last step, heartbeats have no pacer but still say "running" until the end is in the syncer's log.
        reached = self._counted if self._is_pacer else self.heartbeat.t
        return self.heartbeat.state in ("draining", "finished") or reached >= self.heartbeat.steps

    @property
    def is_probably_over(self) -> bool:
        """Whether the run should have reached its last step by now, although no syncer is reachable to confirm it."""
        if self.heartbeat is None or not self._is_cut_off:
            return False
        return self._reported_step + self._trained >= self.heartbeat.steps

    def progress(self, now: float) -> Progress:
        heartbeat = self.heartbeat
        if heartbeat is None or not heartbeat.steps:
            return Progress(0.0, 0)
        # As without a limit, a schedule is not evaluated beyond its last step while the learner trains.
        due = min(self._budget.fraction(now) * heartbeat.steps, heartbeat.steps - 1.0)
        if heartbeat.state == "finished" or self.is_over:
            reached = heartbeat.t if heartbeat.ended_early else heartbeat.steps
            is_out_of_time = heartbeat.ended_early == OUT_OF_TIME
            return Progress(float(reached), heartbeat.steps, due=float(heartbeat.steps) if is_out_of_time else due)
        elapsed = now - self._reported_at if heartbeat.state == "running" else 0.0
        if not self._is_pacer:
            estimated = self._steps_since_report(elapsed, heartbeat.step_seconds)
            counted = min(estimated, self._local_steps - self._local_steps_at_report)
            limit = heartbeat.steps - 1  # only the pacer takes the last step
            self._estimate = min(max(self._estimate, self._reported_step + estimated), limit)
            self._counted = min(max(self._counted, self._reported_step + counted), limit)
        self._estimate = max(self._estimate, self._counted)
        return Progress(float(self._estimate), heartbeat.steps, due=due)

    def counted_step(self, now: float) -> int:
        """Return the global step to report to the syncer, which adopts it if this learner is or becomes the pacer."""
        progress = self.progress(now)
        return progress.step if self.is_over else int(self._counted)

    def _correct_overshoot(self) -> None:
        """Lower an estimate that is far ahead of the run, where it could hold the learning rate at its final value."""
        heartbeat = self.heartbeat
        if heartbeat is None or not heartbeat.step_seconds:
            return
        known = max(self._reported_step, heartbeat.t, self._counted)
        delayed_steps = 1 + OVERSHOOT_SECONDS / heartbeat.step_seconds
        if self._estimate - known > max(OVERSHOOT_FRACTION * heartbeat.steps, delayed_steps):
            self._estimate = known

    def _set_reported_step(self, t: int, now: float) -> None:
        self._reported_step = t
        self._reported_at = now
        self._trained = 0.0
        self._local_steps_at_report = self._local_steps

    def _update_step_size(self, own_seconds: float, pacer_seconds: float) -> None:
        """Measure global steps per local step between the recent merges or, until there are enough, from step times.

        Merges are preferred, because a pause of all learners distorts step times but not step counts.
        """
        expected = own_seconds / pacer_seconds if pacer_seconds else 1.0
        global_steps = local_steps = 0
        for (t_before, local_before), (t, local) in pairwise(self._merges):
            has_paused_alone = t - t_before > expected * (local - local_before) + MEASURED_STEPS
            if not has_paused_alone:
                global_steps += t - t_before
                local_steps += local - local_before
        if local_steps >= MEASURED_STEPS:
            self._step_size = global_steps / local_steps
        elif own_seconds and pacer_seconds:
            self._step_size = expected

    def _steps_since_report(self, elapsed: float, pacer_seconds: float) -> float:
        """Estimate the global steps since the syncer's last report, from this learner's own training.

        The first local step began before the report arrived, so only a part of it counts. Say that a local step is
        worth 4 global steps and two have ended, which makes 8. The first counts for at least 1, because the report was
        about one step old when it arrived. So the result is between 5 and 8, and the elapsed time decides where.
        """
        if not pacer_seconds:
            return self._trained
        at_least = self._trained - max(0.0, self._step_size - 1)
        return max(at_least, min(self._trained, elapsed / pacer_seconds))


TIMED_STEPS = 8
"""The duration of a step on whole batches, and on smaller ones, is the median of up to this many recent steps."""
SMALL_BATCH_SHARE = 2 / 3
"""A step on more of the batch than this says too little about the time that dividing saves."""


class StepTimes(NamedTuple):
    """How long a learner's steps take, and its total time in training and in session calls, for its heartbeats."""

    started_at: float
    last_step_at: float
    step_seconds: float = 0.0
    """Moving average of the inner step time, without the first step, which may compile; 0 until one is timed."""
    inner_seconds: float = 0.0
    session_seconds: float = 0.0
    first_step_seconds: float = 0.0
    mean_step_seconds: float = 0.0
    """Mean time per step of the whole batch, including evaluations but not session calls; 0 if it is unknown."""
    batch_share: float = 1.0
    mean_batch_share: float = 1.0
    """The part of the script's batch in a step: averaged like `step_seconds`, and over all steps."""


class StepTimer:
    """Splits the training thread's time since the join into inner steps and session calls."""

    def __init__(self, now: float) -> None:
        self.started_at = self.last_step_at = self._left_at = now
        self.step_seconds = self.inner_seconds = self.session_seconds = 0.0
        self._average = Ema(share=0.2)
        self._steps = 0
        self._unstepped_seconds = 0.0
        """Training time of micro-batches without an optimizer step. It is added to the next step's duration."""
        self._first_step_seconds = self._longest_step_seconds = self._mean_step_seconds = 0.0
        self._evaluation_seconds = 0.0
        self._batch_share = Ema(self._average.share)
        self._full_steps = 0.0
        self._has_divided_rows = False
        self._whole_steps: deque[float] = deque(maxlen=TIMED_STEPS)
        """Seconds per whole batch, in the recent steps whose micro-batches had all of their rows."""
        self._divided_steps: deque[float] = deque(maxlen=TIMED_STEPS)

    @property
    def whole_step_seconds(self) -> float:
        """The duration of a step on the script's batch, or 0 until two are timed, since one may still compile."""
        return median_low(self._whole_steps) if len(self._whole_steps) > 1 else 0.0

    @property
    def divided_step_seconds(self) -> float:
        """The duration of a step on a small share of the rows, or 0 until TIMED_STEPS of them are timed."""
        return median_low(self._divided_steps) if len(self._divided_steps) == TIMED_STEPS else 0.0

    @property
    def times(self) -> StepTimes:
        return StepTimes(
            self.started_at,
            self.last_step_at,
            self.step_seconds,
            self.inner_seconds,
            self.session_seconds,
            self._first_step_seconds,
            self._mean_step_seconds,
            self._batch_share.value or 1.0,
            self._full_steps / self._steps if self._steps else 1.0,
        )

    def enter(
        self,
        now: float,
        *,
        stepped: bool = True,
        batch_share: float = 1.0,
        usual_share: float | None = None,
        divides_rows: bool = False,
    ) -> None:
        """Mark the start of a session call.

        Args:
            now: The time in seconds.
            stepped: Whether the call completes a step.
            batch_share: The part of the script's batch in that step.
            usual_share: The part to report for planning, if that of this step was an exception.
            divides_rows: Whether its micro-batches were smaller than the script's.
        """
        inner = max(0.0, now - self._left_at)
        self.inner_seconds += inner
        self._left_at = now
        if not stepped:
            self._unstepped_seconds += inner
            return
        inner = inner + self._unstepped_seconds
        self._unstepped_seconds = 0.0
        self._steps += 1
        self._full_steps += batch_share
        self._has_divided_rows |= divides_rows
        if self._steps > 1 and not divides_rows:
            self._whole_steps.append(inner / batch_share)
        elif self._steps > 1 and batch_share <= SMALL_BATCH_SHARE:
            self._divided_steps.append(inner)
        self._update_mean(inner)
        if self._steps > 2:  # there is an average to compare with
            inner = min(inner, OUTLIER * self.step_seconds)
        if self._steps > 1:  # the first step may compile the model
            self.step_seconds = self._average.take(inner)
            self._batch_share.take(usual_share or batch_share)
        self.last_step_at = now

    def _update_mean(self, step_seconds: float) -> None:
        """Average all steps but the first, which may compile, and the longest, in which the machine may have slept."""
        total = self.inner_seconds + self._evaluation_seconds
        if self._steps == 1:
            self._first_step_seconds = total
            return
        self._longest_step_seconds = max(self._longest_step_seconds, step_seconds)
        if self._has_divided_rows:  # half of the rows can take nearly all of the time, so only whole steps count
            whole_seconds = self.whole_step_seconds
            self._mean_step_seconds = whole_seconds + self._evaluation_seconds / self._steps if whole_seconds else 0.0
        elif self._steps > 2:
            recurring = total - self._first_step_seconds - self._longest_step_seconds
            # The whole batch would take longer than this learner's share of it, but evaluations would not.
            other_shares = max(0.0, recurring - self._evaluation_seconds) * (self._steps / self._full_steps - 1)
            self._mean_step_seconds = (recurring + other_shares) / (self._steps - 2)

    def leave(self, now: float) -> None:
        """Mark the end of a session call, which is the start of the next inner step."""
        self.session_seconds += max(0.0, now - self._left_at)
        self._left_at = now

    def leave_out_wait(self, seconds: float) -> None:
        """Exclude `seconds` of waiting for the run from the current step's time."""
        self._left_at += seconds

    def leave_out(self, seconds: float, ours: float = 0.0) -> None:
        """Exclude an evaluation of `seconds` from the step's time. `ours` seconds of it are session overhead."""
        self._left_at += seconds
        self.session_seconds += ours
        self._evaluation_seconds += seconds - ours
