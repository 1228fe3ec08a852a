"""Errors of this package. Each message is one sentence: what happened, to which part, and what to do."""

from __future__ import annotations

from typing import Self

from .printable import printable


class DilocoError(Exception):
    """Base class of this package's errors.

    Attributes:
        exit_code: The exit code of a `diloco` command that fails with this error.
    """

    exit_code = 1

    def __init__(self, *words: object) -> None:
        """The message becomes one printable line, whatever names, paths and causes are part of it."""
        super().__init__(*(printable(" ".join(w.splitlines())) if isinstance(w, str) else w for w in words))


class SettingError(DilocoError):
    """A setting, file or argument is invalid."""

    exit_code = 2


class MissingLibrary(SettingError, ImportError):
    """A library that only an extra of this package installs is not there."""

    @classmethod
    def of(cls, user: str, requirement: str, *, extra: str) -> Self:
        """`user` needs the library; `requirement` is what pip installs it by."""
        return cls(
            f"{user} needs a library that is not installed here; install this package with its extra {extra}, or run: "
            f"pip install '{requirement}'"
        )


class Unavailable(SettingError):
    """This machine lacks a device or cannot complete a download. The same settings may work elsewhere, or later."""

    exit_code = 8


class LogDamaged(SettingError):
    """An entry of the syncer's log is missing or corrupt, so the published model cannot be restored from storage."""


class TapeError(DilocoError):
    """A tape is damaged, or its replay gives something else."""

    exit_code = 2


class Refused(DilocoError):
    """The syncer rejects this learner, or the broker rejects its key; the message gives the first reason."""

    exit_code = 2


class Occupied(Refused):
    """A live learner has this learner's name, or the run is full. Other learners are not affected."""

    exit_code = 8


class PeerLost(DilocoError):
    """No answer from the broker, the syncer, Redis or another rank. A restart may help."""

    exit_code = 3


class Superseded(DilocoError):
    """Another syncer has taken over this run."""

    exit_code = 4


class Orphaned(DilocoError):
    """No syncer heartbeat arrived within the orphan timeout. The message says where the parameters were saved."""

    exit_code = 5


class SaveFailed(DilocoError):
    """The run ended, but its last checkpoint could not be written."""

    exit_code = 6


class Diverged(DilocoError):
    """Training produced non-finite values and could not recover.

    Either a learner's loss or parameters are non-finite again after a reset to the global model, or merges repeatedly
    give non-finite results.
    """

    exit_code = 7


class LimitReached(DilocoError):
    """The operating system allows no more open files, threads or processes; the message names the limit."""


class MergeFailed(DilocoError):
    """The outer gradients of a fragment gave no usable new version; the global model is unchanged, and the call is
    repeated. Never fatal.
    """


class Malformed(DilocoError):
    """Invalid message or file: counted and dropped, never fatal. `reason` is a short word for counters and logs."""

    def __init__(self, reason: str, detail: str = "") -> None:
        super().__init__(f"{reason}: {detail}" if detail else reason)
        self.reason = reason


class ProtocolMismatch(Malformed):
    """A message of a different protocol version.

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
    error.exit_code for error in (SettingError, TapeError, Refused, Superseded, SaveFailed, Diverged)
)
"""Exit codes after which a restart does not help. Any other non-zero code asks for one (docs/running.md)."""
