"""The mailboxes of a mesh's ranks. What passes between the ranks at a step boundary is in lockstep.py."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from torch import Tensor

from ...common.errors import PeerLost
from ...common.net.messages import LAST_DELTA
from ..state.mailbox import Arrival, Boundary, Capture, Joined, Mailbox, PublicFragment
from .other_shards import OtherShards


class RankZeroMailbox(Mailbox):
    """Passes data between rank 0's training and network threads, and tracks the versions that other ranks need."""

    def __init__(self, shards: OtherShards) -> None:
        """`shards` gives access to the other ranks' shards. Only the network thread uses it."""
        super().__init__()
        self.awaited_rank = (0, 0.0)
        """The rank whose report the training thread waits for (0 = none), and since when."""
        self._shards = shards
        self._taken: dict[int, list[str]] = {}
        """By fragment: the digests of the versions that some rank may still be loading, which must not be dropped."""

    # --- for the network thread --------------------------------------------------------------------------------------
    def post_joined(self, joined: Joined) -> None:
        with self._changed:
            self._taken = {p: [public.digest] for p, public in enumerate(joined.public)}
        joined = replace(joined, static=self._shards.hold_static(joined.plan, joined.static))
        if self.final is not None:  # it joined a finished run
            self._shards.close()
        super().post_joined(joined)

    def awaited(self, fragment: int) -> list[str]:
        """Return the digests of the versions that another rank may still have to adopt, the oldest first."""
        with self._changed:
            waiting = [self._arrivals[fragment].public.digest] if fragment in self._arrivals else []
            return [*self._taken.get(fragment, ()), *waiting]

    def finish(self, final: Sequence[PublicFragment]) -> None:
        if self._taken:  # it has joined, so the others hold all that they need
            self._shards.close()
        super().finish(final)

    # --- for the training thread -------------------------------------------------------------------------------------
    def boundary(self, tokens: int | None = None, *, finite: bool = True) -> Boundary:
        with self._changed:
            boundary = super().boundary(tokens, finite=finite)
            for arrival in boundary.arrivals:
                self._taken[arrival.fragment].append(arrival.public.digest)
            return boundary

    def release_older_versions(self, arrivals: Sequence[Arrival]) -> None:
        """Let the ranks drop the fragment versions older than `arrivals`, now that every rank has loaded those."""
        with self._changed:
            for arrival in arrivals:
                self._taken[arrival.fragment] = [arrival.public.digest]

    def note_awaited_rank(self, rank: int, since: float) -> None:
        self.awaited_rank = rank, since


class OtherRankMailbox(Mailbox):
    """Passes data between a nonzero rank's training thread and the `ShardKeeper` thread that talks to rank 0."""

    def __init__(self, part: Callable[[int, str], Tensor], sends: Callable[[int], bool]) -> None:
        """`part(fragment, digest)` returns this rank's shard, and `sends(fragment)` whether rank 0 needs it."""
        super().__init__()
        self._part = part
        self._sends = sends

    # --- for the background thread -----------------------------------------------------------------------------------
    def wait_capture(self, term: int, round_id: int, attempt: int) -> Capture:
        """Wait for the fragment copy that answers the syncer's request with these ids, and drop all earlier copies.

        For a last delta, this thread reads the user's model itself, while the training thread blocks in close().
        """
        with self._changed:
            while True:
                if attempt == LAST_DELTA and (work := self.unmerged) is not None:
                    return work.read_model(next(request for request in work.requests if request.round_id == round_id))
                for place, capture in enumerate(self._captures):
                    request = capture.request
                    if (request.term, request.round_id, request.attempt) == (term, round_id, attempt):
                        del self._captures[: place + 1]
                        return capture
                if self.leaving:
                    raise PeerLost(f"the session has left without a capture for round {round_id}")
                self._changed.wait()

    # --- for the training thread -------------------------------------------------------------------------------------
    def shard(self, fragment: int, version: int, digest: str) -> PublicFragment:
        """Return this rank's shard of a version that rank 0 has announced."""
        return PublicFragment(version, self._part(fragment, digest), digest)

    def shards(self, model: Sequence[tuple[int, str]]) -> tuple[PublicFragment, ...]:
        """Return this rank's shards of a whole model, given the version and the digest of each fragment."""
        return tuple(self.shard(p, version, digest) for p, (version, digest) in enumerate(model))

    def idle(self, seconds: float) -> None:
        """Return at once. The next boundary waits for rank 0, which knows when there is work."""

    def sends(self, fragment: int) -> bool:
        return self._sends(fragment)

    def put_capture(self, capture: Capture) -> None:
        if not self._sends(capture.request.fragment):
            return  # rank 0 never asks for it, so it would be kept forever
        with self._changed:
            super().put_capture(capture)
            self._changed.notify_all()

    def leave(self, reason: str) -> None:
        with self._changed:
            super().leave(reason)
            self._changed.notify_all()
