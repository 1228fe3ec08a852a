"""Expresses the run's progress in a script's own steps and epochs, so that it evaluates and saves as it would alone."""

from __future__ import annotations

from ..learner.session import Session


class RunEpochs:
    """Decides when a trainer that shares the rows with other learners ends its epoch: when the run completes one.

    The libraries' own evaluation, checkpoints and early stopping then need no change. All ranks get the same results.

    Args:
        session: The learner's session.
        steps: The script's length in optimizer steps.
        steps_per_epoch: Its optimizer steps in one epoch.
    """

    def __init__(self, session: Session, steps: int, steps_per_epoch: int) -> None:
        self._session = session
        self.steps = steps
        self.steps_per_epoch = steps_per_epoch
        self._ended = self.step // steps_per_epoch
        self._passed = self.step
        self._logging_step = self.step

    @property
    def step(self) -> int:
        """The number of steps after which the script alone would be as far along as the run."""
        progress = self._session.progress
        return round(progress.exact / progress.steps * self.steps)

    @property
    def epoch(self) -> int:
        """The script's epoch that the trainer's current one stands for, counting from 0."""
        return self._ended

    def is_epoch_over(self, *, ahead: int = 0) -> bool:
        """Whether the run has completed an epoch, other than its last, after `ahead` more steps of this learner."""
        return (self._ended + 1) * self.steps_per_epoch <= self.step + ahead < self.steps

    def end_epoch(self) -> None:
        """Record that the trainer has ended an epoch, on request or at the end of its loader."""
        self._ended = round(self.step / self.steps_per_epoch)

    def pass_logging_steps(self) -> range:
        """Return the script's steps that this learner's current step stands for. Call it before the session counts it.

        There is always at least one, so that logging continues while the run makes no progress, as in an outage.
        """
        previous = self._logging_step
        self._logging_step = max(previous, self.step) + 1
        return range(previous + 1, self._logging_step + 1)

    def pass_steps(self, *, ahead: int = 0) -> range:
        """Return the script's steps that the run has completed since the previous call, counting from 1.

        `ahead` is the number of this learner's steps that the session has not counted yet. The last step is never
        returned, because only the final model completes it.
        """
        previous = self._passed
        self._passed = max(previous, min(self.step + ahead, self.steps - 1))
        return range(previous + 1, self._passed + 1)
