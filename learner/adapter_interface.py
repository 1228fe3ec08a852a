"""What an adapter for a training framework needs from a session, beyond the API for scripts."""

from __future__ import annotations

import math
from collections.abc import Collection, Sized
from typing import TypeVar

from torch import Tensor, distributed

from .checks.model_warnings import ModelWarnings
from .checks.row_sample import sample_rows
from .checks.shared_epochs import SharingCheck
from .checks.step_checks import StepChecks
from .net.link import SessionLink
from .state.lockstep import Lockstep
from .state.row_queue import RowQueue
from .step_recorder import StepRecorder

T = TypeVar("T")


class AdapterInterface:
    """Lets an adapter divide a framework's own batches and report problems. Available as `Session.adapter`.

    Use it only from the training thread. Unlike the API for scripts, it may change in any release.

    Attributes:
        rows: The rows that the run has assigned to this learner, and its share of the batch.
        warnings: Sends warnings to the log and to the run's summary.
    """

    def __init__(
        self, link: SessionLink, lockstep: Lockstep, checks: StepChecks, sharing: SharingCheck, recorder: StepRecorder
    ) -> None:
        self.rows: RowQueue = link.mailbox.rows
        self.warnings: ModelWarnings = checks.warnings
        self._link = link
        self._lockstep = lockstep
        self._checks = checks
        self._sharing = sharing
        self._recorder = recorder
        self._has_compared_rows = False

    def gather(self, value: T) -> list[T]:
        """Return the `value` of each of the learner's ranks, in their order. All ranks must call it."""
        values = [value]
        if (group := self._lockstep.group) is not None:
            values *= group.size()
            distributed.all_gather_object(values, value, group)
        return values

    def initial_learners(self) -> int:
        """Return the number of learners with which the run started. All ranks must call it."""
        heartbeat = self._link.mailbox.heartbeat  # only the first rank has one
        return max(self.gather(heartbeat.initial_learners if heartbeat else 0))

    def compare_rows(self, dataset: Sized, loader: object = None) -> None:
        """Send the run the fingerprints of a few rows, unless they are private. Only the first call has an effect.

        Args:
            dataset: The training set.
            loader: The loader that reads it, if known.
        """
        if self._has_compared_rows or not self._link.me.shares_data:
            return
        self._has_compared_rows = True
        began_at = self._link.now()
        if (sample := sample_rows(dataset, loader)) is not None:
            self._link.mailbox.metrics.put_row_sample(sample)
            self._link.wake()
        self._recorder.timer.leave_out_wait(self._link.now() - began_at)

    def declare_sampler(self, checksum: int) -> None:
        """Declare that the adapter draws from `rows` itself, in place of Session.sampler().

        Args:
            checksum: Identifies the order of the batches. The run warns if it differs between learners.
        """
        self.rows.order = self.rows.order or checksum
        self._sharing.uses_sampler = True

    def declare_micro_batches(self, per_epoch: int) -> None:
        """Declare the micro-batches in an epoch, so that shares of the batch allow for its short last step."""
        self.rows.mean_accumulation = per_epoch / math.ceil(per_epoch / self.rows.accumulation_steps)

    def allow_without_optimizer(self, parameters: Collection[Tensor]) -> None:
        """Accept that these parameters require gradients although no optimizer holds them."""
        self._checks.allow_without_optimizer(parameters)
