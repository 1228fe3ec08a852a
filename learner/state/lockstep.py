"""The training thread's view of the mailbox, which must be the same in all processes of a learner.

`Lockstep` serves a learner of one process, so it only reads the mailbox. Its subclasses in mesh/lockstep.py also make
the ranks of a mesh agree.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from ...common.config import FIRST_LEARNER
from ...common.errors import DilocoError
from .mailbox import Boundary, Mailbox, PublicFragment
from .timing import Progress


class Lockstep:
    """Tells the training thread after each step which fragments to load and upload.

    A multi-process learner (a mesh) overrides every method, so that all of its ranks act alike.

    Attributes:
        group: The learner's ranks, or None if it is a single process.
        data_rank: This process's data-parallel rank.
        data_world_size: The number of distinct batches in a step.
    """

    def __init__(self, mailbox: Mailbox) -> None:
        self._mailbox = mailbox
        self.group: torch.distributed.ProcessGroup | None = None
        self.data_rank, self.data_world_size = 0, 1

    def boundary(self, tokens: int | None = None, *, finite: bool = True) -> Boundary:
        """Count a step, unless `tokens` is None, and return the fragments to load and the requests to answer.

        A multi-process learner first waits for all of its ranks.
        """
        return self._mailbox.boundary(tokens, finite=finite)

    def last_boundary(self) -> Boundary:
        """Return the fragments and requests still pending at close(). The mesh's override puts errors in `failure`."""
        return self._mailbox.boundary()

    def share_error(self, error: DilocoError) -> DilocoError:
        """Return the error to raise. The mesh overrides this to make all ranks raise the same error."""
        return error

    def agree_on_data(self, state: Any, decide: Callable[[Sequence[Any]], Any]) -> Any:
        """Return `decide` of all ranks' `state`. The mesh calls it on rank 0, and turns named tuples into tuples."""
        return decide([state])

    def agree_to_finish(self) -> None:
        """Do nothing. The mesh overrides this to wait until all ranks have stopped training."""

    def mirror(self) -> Iterator[int]:
        """Yield nothing. The mesh overrides this to follow the other ranks' steps after this rank's data ends."""
        return iter(())

    def progress(self, now: float) -> Progress:
        """Return the run's progress. The mesh overrides this to return the same value on all ranks."""
        return self._mailbox.progress(now)

    def main_learner(self, fragments: Sequence[PublicFragment]) -> str:
        """Return the first by name of the learners merged into `fragments`, or ''. The mesh uses rank 0's."""
        names = {name for public in fragments for name, *_ in public.contributors}
        return FIRST_LEARNER if FIRST_LEARNER in names else min(names, default="")

    def newest(self, anchors: Sequence[PublicFragment]) -> tuple[PublicFragment, ...]:  # noqa: ARG002
        """Return the newest public model. The mesh overrides this to return `anchors`, which all ranks hold."""
        return self._mailbox.public
