"""Tells the user how the learners divide their data, and when a stream has ended. No I/O."""

from __future__ import annotations

from typing import get_args

from ...common.data.corpus import ReadCounts
from ...common.data.plan import LIMIT_REASONS, Finding
from ..data.allocator import Allocator
from ..rounds.rounds import Rounds
from .advice import NOTABLE_SHARE

_REPEATED = (
    "the data has ended before the run, so the learners train on some rows again; unless you intend several passes, "
    "use more data or fewer steps"
)
_WHOLE_BATCHES = "the run has stopped dividing rows, because {}; each of {} learners now takes about {} steps"


class DataNotices:
    """Returns each message about the division of the data once."""

    def __init__(self) -> None:
        self._announced: dict[str, str] = {}

    def due(self, rounds: Rounds) -> list[tuple[str, str]]:
        """Return the kind and the text of each new message."""
        streams = rounds.division.streams
        divided = [stream for stream in streams if len(stream.learners) > 1]
        found = {"data_plan": _describe(divided[0])} if divided else {}
        counts = ReadCounts.total(*(stream.counts for stream in streams))
        has_planned_passes = rounds.shared is not None and rounds.shared.job.has_epochs and rounds.shared.job.epochs > 1
        if counts.repeated_rows > NOTABLE_SHARE * counts.rows and not has_planned_passes:
            found["data_repeated"] = _REPEATED
        job = rounds.shared.job if rounds.shared else None
        if job is not None and job.row_limit.reason in get_args(Finding) and "whole_batches" not in self._announced:
            learners = max(2, len(rounds.members.live()))
            why = LIMIT_REASONS[job.row_limit.reason]
            found["whole_batches"] = _WHOLE_BATCHES.format(why, learners, job.global_steps(learners))
        due = [(kind, message) for kind, message in found.items() if message != self._announced.get(kind)]
        self._announced |= found
        return due


def _describe(stream: Allocator) -> str:
    shards = stream.corpus.shards
    if shards >= len(stream.readers):
        return f"the run hands out the data's {shards} shards, so that each learner reads its own part"
    data = "the stream" if shards == 1 else f"{shards} shards"
    return f"the learners divide {data} by skipping each other's batches, which costs reading time"
