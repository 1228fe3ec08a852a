"""Propagates one rank's error, so that all ranks of a mesh raise it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ...common import errors
from ...common.errors import DilocoError, SettingError


def packed(error: DilocoError) -> tuple[str, str]:
    """Serialize an error for a different rank."""
    return type(error).__name__, str(error)


def unpacked(error: Sequence[str]) -> DilocoError:
    """Deserialize an error from a different rank."""
    kind, message = error
    found: DilocoError = getattr(errors, kind, DilocoError)(message)
    return found


def common_error(reports: Sequence[Mapping[str, Any]]) -> DilocoError | None:
    """Return the error for all ranks to raise, if any. It names the failing rank unless all report the same error."""
    found = {rank: report["error"] for rank, report in enumerate(reports) if "error" in report}
    if found:
        rank, (kind, message) = next(iter(found.items()))
        same = all(report.get("error") == (kind, message) for report in reports)
        return unpacked([kind, message if same else f"rank {rank} of this learner: {message}"])
    left = [rank for rank, report in enumerate(reports) if report.get("leaves")]
    if left and len(left) < len(reports):
        return SettingError(
            f"rank {left[0]} of this learner has left the training loop and the others have not; all ranks must take "
            "the same number of steps"
        )
    finishing = [rank for rank, report in enumerate(reports) if report.get("finishes")]
    if finishing and len(finishing) < len(reports):
        return SettingError(
            f"rank {finishing[0]} of this learner has called finish() or stop_run() and others have not; call it on "
            "all ranks after the same step"
        )
    return None
