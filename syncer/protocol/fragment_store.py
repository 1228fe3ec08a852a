"""The syncer's tensors: incoming deltas, the global model and merging (arXiv 2604.21428, section 3). No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from concurrent.futures import Executor

from ...common.net.frames import split
from ...common.net.messages import Alive, Delta, Update
from ..model import spill
from ..model.aggregate import step_scale, token_weight
from ..model.global_model import GlobalModel, MergeResult
from ..rounds.types import ClosedRound, Contribution
from .deltas import DeltaAssembler
from .retransmissions import Retransmissions

DIGESTS_KEPT = 4
"""Versions of each fragment whose digests are compared with those that learners report."""


class FragmentStore:
    """Assembles deltas and merges them into the global model. The `Coordinator` decides which ones, and when."""

    def __init__(self, model: GlobalModel, epoch: int) -> None:
        self.model, self._epoch = model, epoch
        self.deltas = DeltaAssembler(model)
        self.retransmissions = Retransmissions(model, epoch)
        self._digests = [deque([(v, model.version_digest(p))], DIGESTS_KEPT) for p, v in enumerate(model.versions)]
        """For each fragment: (version, digest) of its last versions."""

    def assemble(self, delta: Delta, live: Collection[str]) -> Contribution | None:
        """Add a chunk that passed `Coordinator.check_header`.

        Args:
            delta: The chunk.
            live: Names of the live learners, for the norm filter.

        Returns:
            The contribution that the chunk completes, or None while chunks are missing.

        Raises:
            Malformed: The payload is invalid.

        """
        return self.deltas.take(delta, live)

    def merge(self, closed: ClosedRound, pool: Executor | None = None) -> MergeResult:
        """Compute the fragment's next version. This has no side effects, so it may run in a worker thread.

        Raises:
            MergeFailed: The result is not finite.
            SpillAborted: The syncer was stopped while its disk was full.

        """
        weights = [token_weight(a.tokens, a.steps) for a in closed.answers]
        scale = step_scale([a.steps for a in closed.answers], weights) if self.model.settings.max_lead else 1.0
        deltas = [a.outer_gradient for a in closed.answers]
        with spill.merging():
            return self.model.merge(closed.call.fragment, deltas, weights, scale, pool)

    def commit(self, closed: ClosedRound, result: MergeResult, t: int, now: float) -> list[Update]:
        """Make `result` the current version at global step `t`, and return the messages that publish it."""
        settings, fragment = self.model.settings, closed.call.fragment
        self.model.commit(result)
        self.deltas.merged(closed)
        self._digests[fragment].append((result.version, result.digest))
        codec = self.model.plan.fragments[fragment].codec(settings.codec_down)
        first = Update(
            run=settings.run,
            epoch=self._epoch,
            slot=closed.call.slot,
            t=t,
            fragment=fragment,
            version=result.version,
            base_version=result.base_version,
            contributors=closed.contributors,
            codec=codec,
            digest=result.digest,
            **split(result.payload, [0])[0],
        )
        return self.retransmissions.publish(first, result.payload, now)

    def differs(self, alive: Alive) -> bool:
        """Whether the learner reports a different digest for a recent version."""
        rows = zip(self._digests, alive.digest_versions, alive.digests, strict=False)
        return any(v == version and not ours.startswith(theirs) for known, version, theirs in rows for v, ours in known)
