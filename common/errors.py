"""The package's exceptions. Each message is a single line that says what happened, where, and what to do."""

from __future__ import annotations

import shlex

from typing_extensions import Self

from .printable import printable
from .redaction import redact

FINISHED_CHECKPOINT = (
    "the checkpoint is already at the end of its job, so nothing is left to train; raise the script's epochs or steps "
    "to continue, or start without resuming to train again"
)
LOST_STORAGE_ADVICE = (
    "leave the learners running without a syncer until they save the global model, and start a new run with that file "
    "as --init (see `diloco docs recovery#lost-storage`)"
)


class DilocoError(Exception):
    """Base class of this package's errors.

    Attributes:
        exit_code: The exit code of a `diloco` command that fails with this error.
    """

    exit_code = 1

    def __init__(self, *words: object) -> None:
        """Reduce the message to one printable line without secrets, because it may quote any name, path or cause."""
        super().__init__(*(printable(redact(" ".join(w.splitlines()))) if isinstance(w, str) else w for w in words))


class SettingError(DilocoError):
    """A setting, file or argument is invalid."""

    exit_code = 2


class MissingLibrary(SettingError, ImportError):
    """An optional dependency is not installed."""

    @classmethod
    def of(cls, user: str, *requirements: str, extra: str) -> Self:
        """Create the error for a missing library. `user` names the feature that needs the pip `requirements`."""
        return cls(
            f"{user} needs a library that is not installed; install this package with the {extra} extra, or run: pip "
            f"install {shlex.join(requirements)}"
        )


class Unavailable(SettingError):
    """This machine lacks a usable device. The same settings may work elsewhere, or later."""

    exit_code = 8


class LogDamaged(SettingError):
    """An entry of the syncer's log is missing or corrupt, so the published model cannot be restored from storage."""


class Refused(DilocoError):
    """The syncer rejected this learner or is incompatible, or the broker rejected its key. The message says why."""

    exit_code = 2


class Occupied(Refused):
    """The learner's name is in use, or the run is full. Other learners are not affected."""

    exit_code = 8


class PeerLost(DilocoError):
    """The broker, the syncer, Redis or another rank did not respond. A restart may help."""

    exit_code = 3


class Superseded(DilocoError):
    """Another syncer has taken over this run."""

    exit_code = 4


class Orphaned(DilocoError):
    """No syncer heartbeat arrived within the orphan timeout. The message says where the global model was saved."""

    exit_code = 5


class SaveFailed(DilocoError):
    """The run ended, but its last checkpoint could not be written."""

    exit_code = 6


class Diverged(DilocoError):
    """Training produced non-finite values and could not recover.

    Either a learner's loss or parameters are non-finite again after a reset to the global model, or merges repeatedly
    produce non-finite results.
    """

    exit_code = 7


class RunStopped(DilocoError):
    """The user has stopped the run's `diloco up`, which has told its learners to leave."""

    exit_code = 9

    @classmethod
    def of(cls, run: str) -> Self:
        """Create the error for a learner of `run`."""
        return cls(f"run {run} was stopped at its hub before it finished; join again once it has been resumed there")


class LimitReached(DilocoError):
    """The process has reached a limit on open files, threads, processes or device memory. The message names it."""


class MergeFailed(DilocoError):
    """Merging a fragment's outer gradients did not produce a usable version.

    This error is never fatal: the global model is unchanged, and the syncer requests new deltas.
    """


class Malformed(DilocoError):
    """A message or file is invalid. Invalid messages are counted and dropped, and are never fatal.

    Attributes:
        reason: A short label for counters and logs.
        detail: What exactly is wrong.
    """

    def __init__(self, reason: str, detail: str = "") -> None:
        super().__init__(f"{reason}: {detail}" if detail else reason)
        self.reason = reason
        self.detail = detail


class ProtocolMismatch(Malformed):
    """A message uses a different protocol version.

    Attributes:
        protocol: The sender's protocol version; 0 if unknown.
        package: The sender's package version; empty if unknown.
    """

    def __init__(self, own: int, protocol: object = None, package: object = None) -> None:
        self.protocol = protocol if type(protocol) is int and protocol > 0 else 0
        self.package = package[:64] if isinstance(package, str) else ""
        theirs = self.protocol or "unknown"
        super().__init__("protocol", f"{theirs} there, {own} here; install the same version on both sides")


PERMANENT_EXIT_CODES = frozenset(
    error.exit_code for error in (SettingError, Refused, Superseded, SaveFailed, Diverged, RunStopped)
)
"""Exit codes for which a restart does not help. Restart after any other non-zero code (docs/train/running.md)."""
