"""Writes a session's events to the run's tape, from which the run can be replayed (docs/method/lab.md)."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from ..common.net.messages import DeltaRequest
from ..common.run.tape import TapeWriter
from .state.counters import Counts
from .state.identity import Identity
from .state.mailbox import Arrival, Joined
from .state.timing import Progress


class LearnerTape:
    """Records for replay at which steps a learner loaded and uploaded fragments, and the progress that it read.

    Without a folder, nothing is written.
    """

    def __init__(self, folder: Path | None, me: Identity, joined: Joined) -> None:
        """Open the tape of a session that starts from `joined`. Raise SettingError if it cannot be written."""
        self._progress: float | None = None
        self._writer = (
            None
            if folder is None
            else TapeWriter(
                folder,
                f"{me.name}-{me.incarnation}",
                of="learner",
                run=me.run,
                learner=me.name,
                incarnation=me.incarnation,
                term=joined.term,
                t=joined.t,
                versions=[public.version for public in joined.public],
                fingerprint=me.layout.fingerprint,
                data_hash=me.data_hash,
                threads=torch.get_num_threads(),
                torch=torch.__version__,
            )
        )

    def note_progress(self, progress: Progress) -> Progress:
        """Record that the training loop read the run's progress, on which its learning rate may depend."""
        self._progress = max(progress.exact, progress.due)
        return progress

    def boundary(
        self, now: Counts, arrivals: Sequence[Arrival], *, reset: bool = False, answered: Sequence[DeltaRequest] = ()
    ) -> None:
        """Record for replay the fragments loaded and the delta requests answered at the step count `now`."""
        if self._writer is None:
            return
        row: dict[str, Any] = {"steps": now.steps, "tokens": now.tokens}
        if self._progress is not None:
            row["progress"], self._progress = self._progress, None
        if arrivals:
            row["adopted"] = [[a.fragment, a.term, a.public.version, int(a.own is not None)] for a in arrivals]
        if delayed := [a.fragment for a in arrivals if a.is_delayed]:
            row["delayed"] = delayed
        if reset:
            row["reset"] = True
        if answered:
            row["captured"] = [[request.round_id, request.attempt, request.fragment] for request in answered]
        self._writer.write("boundary", **row)

    def close(self, *, finished: bool) -> None:
        if self._writer is not None:
            self._writer.write("close", finished=finished)
            self._writer.close()
