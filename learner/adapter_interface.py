"""What an adapter for a training framework needs from a session, beyond the API for scripts."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from statistics import median

from torch import Tensor

from ..common.config import RunSettings
from ..common.tensors.fragments import Plan
from .boundaries import BoundaryHandler
from .checks.job_checks import JobCheck
from .checks.model_warnings import ModelWarnings
from .checks.step_checks import StepChecks
from .data.feed import Feed
from .exchange import ModelExchange
from .local_state import LocalState
from .net.link import SessionLink


class AdapterInterface:
    """Lets an adapter inspect the run, divide its own batches and report problems. Available as `Session.adapter`.

    Use it only from the training thread. Unlike the API for scripts, it may change in any release.

    Attributes:
        settings: The run's settings, as sent by the syncer.
        incarnation: A random number that distinguishes this session from others with the same name.
        feed: Divides the training data among the learners.
        warnings: Sends warnings to the log and to the run's summary.
        shares_data: Whether this learner has the same data as the others.
        swap_in_weights: `swap_in_weights(is_global=True)` is Session.global_weights(). With False, the model keeps
            its local weights, but the block's time and its changes to the weights do not count either.
    """

    def __init__(
        self,
        link: SessionLink,
        settings: RunSettings,
        *,
        feed: Feed,
        checks: StepChecks,
        job_check: JobCheck,
        exchange: ModelExchange,
        boundaries: BoundaryHandler,
        local_state: LocalState,
        swap_in_weights: Callable[..., AbstractContextManager[object]],
    ) -> None:
        self.settings = settings
        self.incarnation = link.me.incarnation
        self.feed = feed
        self.warnings: ModelWarnings = checks.warnings
        self.shares_data = link.me.shares_data
        self.swap_in_weights = swap_in_weights
        self._link = link
        self._checks = checks
        self._job_check = job_check
        self._exchange = exchange
        self._boundaries = boundaries
        self._local_state = local_state

    @property
    def shares_job(self) -> bool:
        """Whether the learners share the run's job, so that every learner brings its end closer."""
        return self._link.mailbox.work.assignment.job is not None

    @property
    def may_stop(self) -> bool:
        """Whether this learner is permitted to end the run (see Session.stop_run())."""
        return self._link.may_stop

    @property
    def run_stopped(self) -> bool:
        """Whether this learner must leave, because the run's `diloco up` was stopped with Ctrl-C."""
        return self._boundaries.run_stopped

    @property
    def plan(self) -> Plan:
        """How the model is divided into fragments."""
        return self._exchange.plan

    @property
    def versions(self) -> tuple[int, ...]:
        """For each fragment, the version (its number of merges) that was last loaded into the model."""
        return self._exchange.versions

    @property
    def unmerged_steps(self) -> float:
        """The number of this learner's latest steps that the global weights lack, as a median over the fragments."""
        counters = self._exchange.counters
        return counters.now.steps - median(fragment.since.steps for fragment in counters.fragments)

    @property
    def ramp(self) -> float:
        """Warm-up factor for the learning rate, from 0 to 1.

        It is below 1 only during the first 20 steps of a learner that joined mid-run without optimizer state.
        """
        return self._local_state.ramp

    @property
    def total_steps(self) -> int:
        """The number of inner steps since join(), plus the steps that load_state_dict() restored."""
        return self._local_state.total_steps

    @property
    def tokens(self) -> int:
        """The number of tokens trained on since join()."""
        return self._exchange.counters.now.tokens

    @property
    def has_stepped(self) -> bool:
        """Whether an optimizer has stepped since the last call to Session.step()."""
        return self._checks.optimizers.has_stepped

    def check_model_copies(self) -> None:
        """In mid-run, warn if a copy of the model, such as an EMA, still has the weights from before join()."""
        self._checks.check_model_copies()

    def declare_schedule(self, schedule: Callable[[float], float]) -> None:
        """Declare the learning rate by completed fraction, after a call to Session.learning_rate() that hid it."""
        self._job_check.schedule = schedule

    def allow_without_optimizer(self, parameters: Collection[Tensor]) -> None:
        """Accept that these parameters require gradients although no optimizer holds them."""
        self._checks.allow_without_optimizer(parameters)
