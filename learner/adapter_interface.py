"""What an adapter for a training framework needs from a session, beyond the API for scripts."""

from __future__ import annotations

from collections.abc import Collection

from torch import Tensor

from .checks.model_warnings import ModelWarnings
from .checks.step_checks import StepChecks
from .data.feed import Feed


class AdapterInterface:
    """Lets an adapter divide a framework's own batches and report problems. Available as `Session.adapter`.

    Use it only from the training thread. Unlike the API for scripts, it may change in any release.

    Attributes:
        feed: Divides the training data among the learners.
        warnings: Sends warnings to the log and to the run's summary.
    """

    def __init__(self, feed: Feed, checks: StepChecks) -> None:
        self.feed = feed
        self.warnings: ModelWarnings = checks.warnings
        self._checks = checks

    def allow_without_optimizer(self, parameters: Collection[Tensor]) -> None:
        """Accept that these parameters require gradients although no optimizer holds them."""
        self._checks.allow_without_optimizer(parameters)
