"""Decides what happens after a process of `diloco up` or Compose exits. It does no I/O and reads no clock."""

from __future__ import annotations

import signal
from dataclasses import dataclass
from enum import Enum, auto

from ..common.errors import PERMANENT_EXIT_CODES, SettingError, Unavailable
from ..common.process.signals import STOP_EXIT_CODES

FIRST_DELAY_SECONDS = 0.5
LONGEST_DELAY_SECONDS = 30.0
"""The delay before a restart begins at FIRST_DELAY_SECONDS, and doubles with each exit up to LONGEST_DELAY_SECONDS."""
SETTLED_SECONDS = 60.0
"""The restart delay is reset once a process has run this long."""
STARTUP_SECONDS = 15.0
"""A failure within this time of a process's start counts as a failed start. This does not apply to user scripts."""
MAX_FAILURES_BEFORE_MERGE = 5
MAX_FAILURES = 10
"""A process is no longer restarted after MAX_FAILURES consecutive failed starts, which take two to three minutes. Until
the run's first merge, the limit is MAX_FAILURES_BEFORE_MERGE."""
SCRIPT_HEALTHY_SECONDS = 600.0
MAX_SCRIPT_FAILURES = 3
"""A user's script is not restarted after MAX_SCRIPT_FAILURES failures. Running for SCRIPT_HEALTHY_SECONDS resets the
count, if the script has joined.

A bug in a script can occur at any step, so counting only failures at startup would restart it forever.
"""
_CRASHES = frozenset(
    {
        signal.SIGABRT,
        signal.SIGBUS,
        signal.SIGFPE,
        signal.SIGILL,
        signal.SIGSEGV,
        signal.SIGSYS,
        signal.SIGTRAP,
        signal.SIGXCPU,
        signal.SIGXFSZ,
    }
)
"""Signals that indicate a crash. All other signals come from other processes."""


class Role(Enum):
    SYNCER = auto()
    SERVICE = auto()
    """Redis or the broker."""
    OPTIONAL = auto()
    """The evaluator or the dashboard. Training continues without them."""
    LEARNER = auto()
    """A learner whose command is `diloco learner`."""
    SCRIPT = auto()
    """A learner whose command is the user's."""


class RunStage(Enum):
    STARTING = auto()
    """Nothing has been merged yet."""
    TRAINING = auto()
    FINISHED = auto()
    STORAGE_LOST = auto()
    """The syncer cannot use its storage, so the running learners may hold the only copies of the model."""


class ExitAction(Enum):
    RESTART = auto()
    DONE = auto()
    """The process has completed its work, and is not restarted."""
    GIVE_UP = auto()
    """The run continues without the process, if enough learners are left."""
    ABORT = auto()
    """The run cannot continue."""


@dataclass(frozen=True)
class Exit:
    """One exit of a child process: its exit code, how long it ran, and whether it had joined the run."""

    code: int
    """The exit code: -N if killed by signal N, or 1 if the process could not be launched."""
    ran_seconds: float
    has_joined: bool = False
    error: str = ""
    """The error message, if it is known. The policy does not use it."""

    @property
    def is_failure(self) -> bool:
        return self.code != 0 and self.code not in STOP_EXIT_CODES

    @property
    def is_rejection(self) -> bool:
        """Whether the process exited before joining, because a setting is invalid or a resource is unavailable.

        On its first start, this aborts the run instead of causing a restart.
        """
        return self.code in (SettingError.exit_code, Unavailable.exit_code) and not self.has_joined

    def __str__(self) -> str:
        return f"killed by signal {-self.code}" if self.code < 0 else f"exit code {self.code}"


@dataclass(frozen=True)
class ExitHistory:
    """The exit counts and the restart delay of one process."""

    exits: int = 0
    failures: int = 0
    """The number of consecutive failures. At `_max_failures`, the process is no longer restarted."""
    delay_seconds: float = 0.0
    """The delay between the last exit and the next start."""


def decide(role: Role, ended: Exit, before: ExitHistory, stage: RunStage) -> tuple[ExitAction, ExitHistory]:
    """Decide whether an exited process is done, is restarted, is given up on, or aborts the run.

    Returns that action, and the history `before` updated with this exit.
    """
    previous_delay = 0.0 if ended.ran_seconds >= SETTLED_SECONDS else before.delay_seconds
    delay = min(max(2 * previous_delay, FIRST_DELAY_SECONDS), LONGEST_DELAY_SECONDS)
    history = ExitHistory(before.exits + 1, _count_failures(role, ended, before.failures), delay)
    if stage is RunStage.STORAGE_LOST:  # no restart can help, and an abort would stop learners before they save
        return ExitAction.GIVE_UP, history
    is_first_start = before.exits == 0
    if is_first_start and ended.is_rejection:
        return ExitAction.ABORT, history
    if role in (Role.LEARNER, Role.SCRIPT):
        return _decide_for_learner(role, ended, history, stage), history
    return _decide_for_service(role, ended, history, stage), history


def _decide_for_learner(role: Role, ended: Exit, history: ExitHistory, stage: RunStage) -> ExitAction:
    if ended.code == 0 and (ended.has_joined or role is Role.LEARNER):
        return ExitAction.DONE
    if stage is RunStage.FINISHED:
        return ExitAction.GIVE_UP
    if ended.code in STOP_EXIT_CODES:  # preempted, which may happen any number of times
        return ExitAction.RESTART
    has_never_worked = history.exits == 1 and not ended.has_joined
    if role is Role.SCRIPT and has_never_worked:  # most likely a typo, so report it at once
        return ExitAction.ABORT
    if ended.code == 0 or ended.code in PERMANENT_EXIT_CODES:
        return ExitAction.GIVE_UP
    if history.failures < _max_failures(role, stage):
        return ExitAction.RESTART
    cannot_start = role is Role.LEARNER and stage is RunStage.STARTING
    return ExitAction.ABORT if cannot_start else ExitAction.GIVE_UP


def _decide_for_service(role: Role, ended: Exit, history: ExitHistory, stage: RunStage) -> ExitAction:
    if role is Role.SYNCER and stage is RunStage.FINISHED and not ended.is_failure:
        return ExitAction.DONE
    if role is Role.SYNCER and ended.code in PERMANENT_EXIT_CODES:
        return ExitAction.ABORT
    if role is Role.OPTIONAL and ended.code == 0:
        return ExitAction.DONE
    # Everything else is retried: Redis exits with 0 at SIGTERM, and a broker exits with 2 while its port is in use.
    if history.failures < _max_failures(role, stage):
        return ExitAction.RESTART
    return ExitAction.GIVE_UP if role is Role.OPTIONAL else ExitAction.ABORT


def _max_failures(role: Role, stage: RunStage) -> int:
    if role is Role.SCRIPT:
        return MAX_SCRIPT_FAILURES
    return MAX_FAILURES_BEFORE_MERGE if stage is RunStage.STARTING else MAX_FAILURES


def _count_failures(role: Role, ended: Exit, failures: int) -> int:
    """Return a process's count of consecutive failures after the exit `ended`. `failures` is the count before it."""
    if not ended.is_failure:
        return failures if role is Role.SCRIPT else 0
    if role is Role.SCRIPT:
        was_healthy = ended.has_joined and ended.ran_seconds >= SCRIPT_HEALTHY_SECONDS
        return 1 if was_healthy else failures + 1
    by_itself = ended.code > 0 or -ended.code in _CRASHES
    failed_at_startup = by_itself and ended.ran_seconds < STARTUP_SECONDS
    # Until a learner has joined, even a kill from outside counts: the OOM killer would strike at each start.
    never_trained = role is Role.LEARNER and not ended.has_joined
    return failures + 1 if failed_at_startup or never_trained else 0
