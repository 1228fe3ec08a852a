"""Tells the user how the learners divide their shards or stream, and when they fail to. No I/O."""

from __future__ import annotations

from ..rounds.membership import SHARED_SITE
from ..rounds.rounds import Rounds
from ..rounds.shared_streams import Stream
from .advice import NOTABLE_SHARE

_DIFFERENT = (
    "the streams of {} and {} begin with different rows, so the run does not divide them, and each learner reads its "
    "own from the start. That is right if their order is random, or they are split by site. Otherwise, rows are "
    "repeated; give all learners the same files, seed and loader settings, and move random augmentation to the collator"
)
_REPEATED = (
    "the learners have trained on some rows again, because the data ended before the run, or because the syncer was "
    "away for long; unless you intend several passes, use more data or fewer steps"
)


class StreamNotices:
    """Returns each message about the division of the data once."""

    def __init__(self) -> None:
        self._announced: dict[str, str] = {}

    def due(self, rounds: Rounds) -> list[tuple[str, str]]:
        """Return the kind and the text of each new message."""
        found = {}
        first_names = []
        for stream in rounds.streams.in_use:
            if len(stream.readers) > 1:
                found["data_plan"] = _describe(stream)
            members = filter(None, map(rounds.members.get, stream.learners))
            first_names += [member.name for member in members if member.site == SHARED_SITE][:1]
        if rounds.streams.has_former_corpus and not rounds.settings.start_step:  # --init may bring new data
            first_names.append("an earlier learner")
        if len(first_names) > 1:
            found["streams_differ"] = _DIFFERENT.format(*first_names)
        counts = rounds.streams.counts
        has_planned_passes = rounds.shared is not None and rounds.shared.job.has_epochs and rounds.shared.job.epochs > 1
        if counts.repeated_rows > NOTABLE_SHARE * counts.rows and not has_planned_passes:
            found["data_repeated"] = _REPEATED
        due = [(kind, message) for kind, message in found.items() if message != self._announced.get(kind)]
        self._announced |= found
        return due


def _describe(stream: Stream) -> str:
    if stream.shards >= len(stream.readers):
        return f"the run hands out the data's {stream.shards} shards, so that each learner reads its own part"
    data = "the stream" if stream.shards == 1 else f"{stream.shards} shards"
    return f"the learners divide {data} by skipping each other's batches, which costs reading time"
