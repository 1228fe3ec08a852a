"""Errors of one process of a mesh, as all of its processes raise them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ...common import errors
from ...common.errors import DilocoError, SettingError


def packed(error: DilocoError) -> tuple[str, str]:
    """The error as it is sent to another process."""
    return type(error).__name__, str(error)


def unpacked(error: Sequence[str]) -> DilocoError:
    """The error that another process has sent."""
    kind, sentence = error
    found: DilocoError = getattr(errors, kind, DilocoError)(sentence)
    return found


def common_error(reports: Sequence[Mapping[str, Any]]) -> DilocoError | None:
    """What all processes raise, if one reports an error; it says which one, unless all report the same."""
    found = {rank: report["error"] for rank, report in enumerate(reports) if "error" in report}
    if found:
        rank, (kind, sentence) = next(iter(found.items()))
        same = all(report.get("error") == (kind, sentence) for report in reports)
        return unpacked([kind, sentence if same else f"rank {rank} of this learner: {sentence}"])
    left = [rank for rank, report in enumerate(reports) if report.get("leaves")]
    if left and len(left) < len(reports):
        return SettingError(
            f"rank {left[0]} of this learner has left the training loop and the others have not; all must make the "
            "same number of steps"
        )
    finishing = [rank for rank, report in enumerate(reports) if report.get("finishes")]
    if finishing and len(finishing) < len(reports):
        return SettingError(
            f"rank {finishing[0]} of this learner has called finish() or stop_run() and others have not; call it on "
            "all ranks after the same step"
        )
    return None
