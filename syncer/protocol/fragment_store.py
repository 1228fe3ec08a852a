"""The syncer's tensors: incoming deltas, the global model and merging (arXiv 2604.21428, section 3). No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from concurrent.futures import Executor
from functools import cached_property
from math import fsum

from ...common.errors import Malformed
from ...common.net.frames import split
from ...common.net.messages import Delta, LearnerHeartbeat, Update
from ...common.tensors.codec import CODECS
from ..model import spill
from ..model.global_model import GlobalModel, MergeResult
from ..rounds.types import ClosedRound, Contribution
from .deltas import DeltaAssembler
from .retransmissions import Retransmissions
from .weighting import Weigher, Weighting

DIGESTS_KEPT = 3
"""The number of earlier digests kept per fragment, to check the digests that learners report."""


class FragmentStore:
    """Assembles deltas and merges them into the global model. `Rounds` decides which deltas are merged, and when."""

    def __init__(self, model: GlobalModel, term: int) -> None:
        self.model = model
        self._term = term
        self.deltas = DeltaAssembler(model)
        self.weigher = Weigher(model.plan, model.settings)
        self.retransmissions = Retransmissions(model, term)
        self._digests = [deque[tuple[int, str]](maxlen=DIGESTS_KEPT) for _ in model.versions]
        """For each fragment: (version, digest) of the versions before the current one."""

    @cached_property
    def payload_bytes(self) -> dict[str, int]:
        """The sizes that heartbeats announce: of one delta per fragment, one update per fragment, and the model."""
        model = self.model
        fragments = model.plan.fragments
        settings = model.settings
        return {
            "delta_bytes": sum(CODECS[f.codec(settings.codec_up)].most_bytes(f.length) for f in fragments),
            "update_bytes": sum(CODECS[f.codec(settings.codec_down)].most_bytes(f.length) for f in fragments),
            "model_bytes": sum(4 * f.length for f in fragments) + model.plan.layout.static_bytes,
        }

    def assemble(self, delta: Delta, live: Collection[str]) -> Contribution | None:
        """Add a chunk of a delta whose header has been validated.

        Args:
            delta: The chunk.
            live: Names of the live learners. Incomplete last deltas of all others are dropped.

        Returns:
            The contribution that the chunk completes, or None while chunks are missing.

        Raises:
            Malformed: The payload is invalid.

        """
        return self.deltas.take(delta, live)

    def merge(self, closed: ClosedRound, weighting: Weighting, pool: Executor | None = None) -> MergeResult:
        """Compute the fragment's next version. This has no side effects, so it may run in a worker thread.

        Raises:
            MergeFailed: The result is not finite.
            SpillAborted: The syncer was stopped while its disk was full.

        """
        deltas = [a.outer_gradient for a in closed.answers]
        shares = weighting.shares
        steps = fsum(a.steps * share for a, share in zip(closed.answers, shares, strict=True)) / fsum(shares)
        with spill.merging():
            return self.model.merge(
                closed.round.fragment,
                deltas,
                weighting.shares,
                weighting.scale,
                pool,
                clips=weighting.clips,
                steps=steps,
                decays=[answer.decay_shares for answer in closed.answers],
            )

    def update_of(self, closed: ClosedRound, result: MergeResult, t: int) -> Update:
        """Return the first chunk of the update that publishes `result` at global step `t`."""
        settings = self.model.settings
        fragment = closed.round.fragment
        codec = self.model.plan.fragments[fragment].codec(settings.codec_down)
        return Update(
            run=settings.run,
            term=self._term,
            round_id=closed.round.round_id,
            t=t,
            fragment=fragment,
            version=result.version,
            base_version=result.base_version,
            contributors=closed.contributors,
            codec=codec,
            digest=result.digest,
            **split(result.payload, [0])[0],
        )

    def commit(self, first: Update, result: MergeResult, entry: int) -> list[Update]:
        """Make `result`, which is in log entry `entry`, the current version, and return the messages to send."""
        self._advance(result, entry)
        return self.retransmissions.publish(first, result.payload)

    def replay(self, first: Update, payload: memoryview, entry: int) -> None:
        """Apply an update from log entry `entry`. Raises Malformed unless it yields its fragment's next version."""
        model = self.model
        p = first.fragment
        if first.run != model.settings.run or p >= model.plan.P or first.base_version != model.versions[p]:
            raise Malformed("version", f"it holds version {first.version} of fragment {p} of run {first.run}")
        result = model.replayed(p, first.codec, payload)
        if result.digest != first.digest:
            raise Malformed("digest", f"version {first.version} of fragment {p}")
        self._advance(result, entry)

    def _advance(self, result: MergeResult, entry: int) -> None:
        self._digests[result.fragment].append(self._current(result.fragment))
        self.model.commit(result)
        self.retransmissions.note_logged(result.fragment, result.version, entry)

    def differs(self, heartbeat: LearnerHeartbeat) -> bool:
        """Whether the learner's copy of a recent fragment version has the wrong hash, so that it must be reset."""
        recent = ([*older, self._current(p)] for p, older in enumerate(self._digests))
        rows = zip(recent, heartbeat.digest_versions, heartbeat.digests, strict=False)
        return any(v == version and not ours.startswith(theirs) for known, version, theirs in rows for v, ours in known)

    def _current(self, fragment: int) -> tuple[int, str]:
        return self.model.versions[fragment], self.model.version_digest(fragment)
