"""Decides which checkpoints, and how much of the log, a run keeps. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from ..protocol.write_ahead import MAX_ENTRIES, MIN_BYTES
from .catalog import FolderName, KeptModel

MAX_GAP = 0.5
"""An old checkpoint is deleted if the resulting gap between its neighbors is at most this fraction of the gap's age,
both in global steps. So the kept checkpoints get sparser with age.
"""


def thin(
    checkpoints: Sequence[KeptModel],
    required: Collection[FolderName],
    budget_bytes: float,
    *,
    keeps_periodic: bool = False,
) -> list[KeptModel]:
    """Return the checkpoints to keep, at intervals that grow with their age.

    With one checkpoint per 100 steps and enough room, a run at step 3,000 keeps 11 of its 30: those of steps 800,
    1,200, 1,600, 2,000, 2,200, 2,400, and 2,600 onward.
    A smaller budget widens all gaps, so the kept ones still span the run.

    Args:
        checkpoints: Oldest first.
        required: These are always kept, and do not count toward the budget. The newest must be among them.
        budget_bytes: Limit of the total size of the others.
        keeps_periodic: Whether those of --checkpoint-every are deleted only for the budget, and after all others.
    """
    kept = list(checkpoints)

    def gap_without(index: int) -> float:
        before, after = kept[index - 1].step if index else 0, kept[index + 1].step
        if kept[index].step == after:  # a duplicate
            return 0.0
        return (after - before) / (kept[-1].step - after + 1)

    def cost(index: int) -> tuple[bool, float]:
        return keeps_periodic and kept[index].due_step > 0, gap_without(index)

    while optional := [index for index, model in enumerate(kept[:-1]) if model.checkpoint not in required]:
        cheapest = min(optional, key=cost)
        is_periodic, gap = cost(cheapest)
        if (is_periodic or gap > MAX_GAP) and sum(kept[index].size_bytes for index in optional) <= budget_bytes:
            break
        del kept[cheapest]
    return kept


def evaluation_window(kept: Sequence[KeptModel]) -> int:
    """Return the log position after which entries are kept, so that a model under evaluation stays restorable.

    A small model may get a checkpoint every second, which is less than an evaluation takes. The window reaches back as
    far as a kept checkpoint allows, within the size at which the log would need a checkpoint anyway.
    """
    positions = [(model.checkpoint.position, model.log_bytes) for model in kept if model.checkpoint]
    newest, newest_bytes = positions[-1]
    return next(
        position
        for position, log_bytes in [(0, 0), *positions]
        if newest - position <= MAX_ENTRIES and newest_bytes - log_bytes <= MIN_BYTES
    )
