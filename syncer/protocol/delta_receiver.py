"""Receives the chunks of deltas, acknowledges them, and adds each complete delta to its round. No I/O."""

from __future__ import annotations

from collections.abc import Collection

from ...common.config import CHUNK_BYTES
from ...common.errors import Malformed
from ...common.net.messages import (
    Delta,
)
from ...common.net.transfer import receipt_for
from ...common.printable import printable
from ..rejections import describe_rejection
from ..rounds.rounds import Rounds
from ..rounds.types import Contribution
from .fragment_store import FragmentStore
from .leader import Leader

TRANSIENT_REJECTIONS = ("early", "stranger", "term", "disk")
"""A delta that is rejected for one of these reasons may be accepted later, so its sender is left to retry."""


class DeltaReceiver:
    """Validates and reassembles the chunks of uploaded deltas, and tells their senders which chunks are missing."""

    def __init__(self, leader: Leader, rounds: Rounds, store: FragmentStore) -> None:
        self._leader = leader
        self._rounds = rounds
        self._store = store

    def receive(self, delta: Delta, now: float) -> None:
        """Handle a delta's chunk or end-of-upload marker. Raises Malformed if a rejection counts against the sender."""
        try:
            self._leader.acknowledge(delta, self._add_chunk(delta, now))
        except Malformed as error:
            self._settle_rejected_upload(delta, error)
            if error.reason == "unwanted":
                return  # a leaving learner cannot know which last deltas are already held or merged
            if delta.is_marker:
                return  # it only asks about chunks, which have been counted themselves
            raise

    def _settle_rejected_upload(self, delta: Delta, error: Malformed) -> None:
        """Send the Receipt that makes the sender stop uploading a rejected delta."""
        if not delta.ends_pass:
            return  # one Receipt per pass is enough
        if error.reason in TRANSIENT_REJECTIONS:
            return  # without a Receipt, the sender tries again
        if error.reason != "unwanted":
            reason = printable(describe_rejection(error.reason, str(error)[:200]))[:1000]
        elif self._rounds.open.last_deltas.has_work_of(Contribution.announced(delta)):
            reason = ""  # no work is lost, so the upload counts as a success
        else:
            reason = "the fragment has moved on, or the syncer holds too many last deltas"
        self._leader.actions.send(receipt_for(delta, reason=reason))

    def _add_chunk(self, delta: Delta, now: float) -> Collection[int]:
        """Add a chunk to its delta, and return the chunks that are still missing. Raises Malformed."""
        if delta.is_marker:
            self._check_header(delta)
            return self._store.deltas.missing(delta)
        self._time_upload(delta, now)
        self._check_header(delta)
        contribution = self._store.assemble(delta, {member.name for member in self._rounds.members.live()})
        if contribution is None:
            return self._store.deltas.missing(delta)
        if reason := self._rounds.answer(contribution):
            raise Malformed(reason)
        if (member := self._rounds.members.get(delta.who)) is not None:
            member.rejected_in_a_row = 0
        if self._rounds.open.is_credible(contribution):
            self._leader.status.on_accepted(delta.who, delta.KIND)
        return ()

    def _time_upload(self, delta: Delta, now: float) -> None:
        """Measure the sender's link. Chunks 1, 2, 4, ... count too, since a late delta may never be completed."""
        arrived = delta.chunk + 1
        is_sample = arrived == delta.chunks or arrived.bit_count() == 1
        is_first_attempt = (delta.term, delta.attempt) == (self._rounds.term, 1)
        if is_sample and is_first_attempt and self._rounds.members.get(delta.who):
            size = min(delta.size, arrived * CHUNK_BYTES)
            share = size / delta.size if size else 1.0
            self._rounds.upload(
                delta.who, delta.round_id, now, share=share, size=size, waited_seconds=delta.waited_seconds
            )

    def _check_header(self, delta: Delta) -> None:
        """Raise Malformed if no round would accept this delta. Call it before allocating memory for the payload."""
        rounds = self._rounds
        if delta.term != rounds.term:
            raise Malformed("term", f"{delta.term}, now {rounds.term}")
        if delta.fragment >= len(rounds.accounts.versions):
            raise Malformed("fragment", f"{delta.fragment} of {len(rounds.accounts.versions)}")
        if reason := rounds.open.refusal(Contribution.announced(delta)):
            raise Malformed(reason)
