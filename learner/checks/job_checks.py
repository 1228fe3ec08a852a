"""Tells a script how long its run is, and warns if its job, its loader or its schedule does not fit that."""

from __future__ import annotations

import math
from collections.abc import Callable

from ...common.config import ENDLESS_STEPS, RunSettings
from ...common.data.job import Job
from ...common.data.plan import LIMIT_REASONS, MOST_STEPS, SHORT_JOB_STEPS, LimitReason, SharedJob, describe_steps
from ...common.durations import format_duration
from ...common.log import get_logger
from ...common.net.messages import SyncerHeartbeat
from ..state.identity import Identity
from ..state.timing import StepTimer
from ..state.work import AssignedWork
from .model_warnings import ModelWarnings

log = get_logger("learner")

STALE_STEPS = 4
"""A script that has not called Session.learning_rate() for more steps than this gets a warning about its schedule."""
_NOT_SCALED = (
    "the learning rate does not follow the run. Each learner takes only part of the script's steps, so a schedule that "
    "counts its own steps or epochs is cut off before it has decayed, and the model can be worse than one machine's. "
    "Call session.learning_rate() for every step. If the rate is constant, keep the script's steps with --steps {}, or "
    "train for more epochs (see `diloco docs run-length#divide-the-steps`)"
)
_FEWER_STEPS = (
    "each of {learners} learners takes only about {steps} of the script's {script_steps} steps, because {why}"
)
_MORE_ROWS = "use fewer learners, or a larger batch"
_REMEDIES: dict[LimitReason, str] = {
    "rows": _MORE_ROWS,
    "batch_norm": f"{_MORE_ROWS}, or freeze the batch norm layers",
    "accumulation": "use larger micro-batches with less accumulation, or loop over session.steps()",
    "loader": "use a plain DataLoader with a batch_size, without a prefetcher around it or a custom batch sampler",
    "batch_size": "give the Job a batch_size",
    "option": "omit that option if the script can train on smaller batches",
    "upgrade": "start a new run",
    "skipped_batches": "train on every batch, and drop an epoch's incomplete one with drop_last=True",
    "class_weights": 'compute the loss with reduction="none", and divide its mean by the mean weight of the dataset',
}
"""How to keep the script's steps, by the reason for which its rows are not divided any further."""
_HELPED_BY_ACCUMULATION = ("loader", "skipped_batches")
MIN_SAVING = 0.2
"""If dividing the rows saves less than this fraction of a step's time, the user is told."""
_NO_SAVING = "dividing the batch does not pay off ({:.3g} ms per step instead of {:.3g} ms); to finish sooner, {}"
_MISCOUNTED = (
    "the job implies {:.4g} rows per step, but the loader draws a very different number, so the run's length and its "
    "passes are wrong; the job's batch_size must be the rows of one optimizer step, over all ranks and micro-batches"
)


class JobCheck:
    """Warns, once each, if a script loses steps or its schedule in a shared job, or has another batch than it declared.

    Attributes:
        rate_set_at: The learner's step count when the script last called Session.learning_rate().
        schedule: The script's learning rate by completed fraction, if it is known.
    """

    def __init__(self, warnings: ModelWarnings, *, is_first_rank: bool) -> None:
        self.rate_set_at = 0
        self.schedule: Callable[[float], float] | None = None
        self._warnings = warnings
        self._checks_count = is_first_rank
        self._checks_rate = is_first_rank
        self._checks_steps = is_first_rank
        self._checks_saving = is_first_rank
        self._is_first_rank = is_first_rank
        self._checked_learners = 1
        self._checked_job: SharedJob | None = None

    def check(self, work: AssignedWork, timer: StepTimer, steps: int) -> None:
        """Log any warnings that are due. Call it after each step, with this learner's step count."""
        if self._checks_count and work.is_miscounted:
            self._checks_count = False
            self._warnings.warn("rows_miscounted", _MISCOUNTED.format(work.step_work))
        job = work.assignment.job
        share = work.assignment.share
        if job is None or share is None:
            return
        if self._checked_job is not None and job.row_limit != self._checked_job.row_limit and self._is_first_rank:
            log.info("whole_batches", message=f"the plan has changed: {job.describe(work.assignment.learners)}")
            self._checks_rate = True
            self._checked_learners = 1
        self._checked_job = job
        if not (work.has_peers and steps > STALE_STEPS):
            return
        if self._checks_saving and (divided_seconds := timer.divided_step_seconds):
            self._checks_saving = False
            if 0 < (1 - MIN_SAVING) * timer.whole_step_seconds < divided_seconds and not work.finding:
                remedy = "use a larger batch" if job.keeps_steps else "pass --divide steps or use a larger batch"
                message = _NO_SAVING.format(1e3 * divided_seconds, 1e3 * timer.whole_step_seconds, remedy)
                self._warnings.warn("dividing_saves_no_time", message)
        if self._checks_rate:
            self._checks_rate = False
            keeps_most_steps = job.keeps_steps or share.batch_fraction >= MOST_STEPS * work.sizer.min_batch_share
            if steps - self.rate_set_at > STALE_STEPS and not keeps_most_steps:
                self._warnings.warn("lr_not_scaled", _NOT_SCALED.format(job.steps))
        if self._checks_steps and work.assignment.learners > self._checked_learners:
            self._checked_learners = work.assignment.learners
            self._check_steps(job, work)

    def _check_steps(self, job: SharedJob, work: AssignedWork) -> None:
        """Warn if the batch cannot be divided among this many learners, and the missing steps are likely to matter."""
        learners = work.assignment.learners
        planned_divisor = job.step_divisor(learners)
        # The plan was made before the script had shown its loader.
        if job.row_limit.fraction < 1 and work.sizer.row_limit.fraction > job.row_limit.fraction:
            job = job.replace(row_limit=work.sizer.row_limit)
        divisor = job.step_divisor(learners)
        if divisor > planned_divisor:
            log.info("plan_changed", message=f"the plan has changed: {job.describe(learners)}")
        if job.keeps_steps or learners <= job.accumulation or divisor == 1:
            return

        reason = work.sizer.row_limit.reason if job.row_limit.reason == "script" else job.row_limit.reason
        message = _FEWER_STEPS.format(
            learners=learners, steps=round(job.steps / divisor), script_steps=job.steps, why=LIMIT_REASONS[reason]
        )
        is_rate_constant = self.schedule is not None and self.schedule(0.5) == self.schedule(0.99)
        if is_rate_constant:
            risk = "its learning rate is constant or set by the script, so no later decay makes up for them"
        elif divisor > 2:
            risk = "that is less than half of them"
        elif job.steps <= SHORT_JOB_STEPS:
            risk = "a job this short needs all of them"
        else:
            return
        self._checks_steps = False
        remedy = _REMEDIES.get(reason, "use fewer learners")
        if reason in _HELPED_BY_ACCUMULATION and work.job.divide_accumulation:
            remedy += ", or split the batch with gradient accumulation"
        message += f". The model may be worse than one machine's: {risk}"
        self._warnings.warn("fewer_steps", f"{message}. Train for more epochs or, to keep the steps, {remedy}")


def announce_length(me: Identity, heartbeat: SyncerHeartbeat, warnings: ModelWarnings) -> None:
    """Log the run's length, with a warning if the script implies a different one."""
    learner = me.name
    job = me.script.job
    own = job.total_steps
    learners = max(1, heartbeat.initial_learners, len(heartbeat.assignments))
    if (budget := heartbeat.time_budget) is not None and not heartbeat.model_hash:
        left = format_duration(max(0.0, budget.max_seconds - budget.used_seconds))
        log.info("time_limit", learner=learner, message=f"the run ends within {left}, even if it has steps left")
    if heartbeat.job is not None:
        message = heartbeat.job.describe(learners)
        log.info("run_length", learner=learner, steps=heartbeat.steps, message=message)
        _compare_jobs(warnings, me, heartbeat.job, is_built_in=bool(me.data_hash and heartbeat.task))
    elif own:
        # A job in epochs that the run does not share suggests that the other hashes differ.
        shared_data = me.shares_data and not (me.data_hash and job.epochs)
        passes = heartbeat.steps * job.epochs_per_step * (learners if shared_data else 1)
        message = describe_steps(heartbeat.steps, learners, passes, shared_data=shared_data)
        log.info("run_length", learner=learner, steps=heartbeat.steps, message=message)
        if own < heartbeat.steps and not shared_data:
            message = (
                f"this script implies {own} global steps, but the run has {heartbeat.steps}, usually because a site "
                "with more data set its length; this learner should repeat its data until the end, and a schedule that "
                "follows the run's progress is stretched"
            )
            log.info("schedule_scaled", learner=learner, message=message)
        elif own not in (heartbeat.steps, ENDLESS_STEPS):
            message = (
                f"this script implies {own} global steps, but the run has {heartbeat.steps}; the run's length "
                "applies, and a schedule that follows the run's progress is scaled to it"
            )
            log.warning("length_differs", learner=learner, message=message)
    elif job.epochs and heartbeat.steps == RunSettings.steps:  # any other length was chosen by the user
        message = (
            f"the number of steps in an epoch is unknown, so the run ends after {heartbeat.steps} global steps, or "
            "earlier if all learners are out of data; to change that, give the script or the run (--steps) a length "
            "in steps"
        )
        warnings.warn("length_unknown", message)


def _compare_jobs(warnings: ModelWarnings, me: Identity, shared: SharedJob, *, is_built_in: bool) -> None:
    job: Job = me.script.job
    epochs = job.total_steps * (job.epochs_per_step or shared.epochs / shared.steps)
    if me.shares_data and shared.dataset_size and job.dataset_size not in (None, shared.dataset_size):
        if is_built_in:  # the syncer sends a notice, whose advice is not about scripts
            return
        message = (
            f"this learner's dataset has {job.dataset_size} rows, but the run's has {shared.dataset_size}, so this "
            "learner's steps are merged but do not shorten the run; give all learners the same data, use --steps, or "
            "pass --private-data or DataOptions(private=True) to all of them"
        )
        warnings.warn("dataset_size_differs", message)
    elif not shared.has_epochs:
        if job.total_steps not in (0, shared.steps):
            message = (
                f"this script has {job.total_steps} steps, but the run has {shared.steps}; the run's length applies"
            )
            warnings.warn("length_differs", message)
    elif epochs and not math.isclose(epochs, shared.epochs, rel_tol=0.01):
        message = (
            f"this script implies {epochs:.4g} epochs, but the run has {shared.epochs:.4g}; the run's length applies, "
            "and a schedule that follows the run's progress is scaled to it"
        )
        warnings.warn("epochs_differ", message)
