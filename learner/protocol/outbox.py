"""The open requests to a learner, and the deltas with which it answers them. No I/O."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import torch
from torch import Tensor

from ...common.net.frames import split
from ...common.net.messages import Delta, DeltaRequest
from ...common.net.transfer import Sender
from ...common.tensors.codec import CODECS, SLAB
from ...common.tensors.device import wait_for
from ...common.tensors.flat_vectors import cast_through, decayed, holes
from ...common.tensors.fragments import Fragment
from ..state.identity import Identity
from ..state.mailbox import Capture
from .transfers import TransferLog

MAX_DECAY_GROWTH = 2**0.5
"""A share of weight decay is dropped if leaving it out would lengthen its tensor's delta by more than this factor. For
a delta that is orthogonal to the weights, such a decay would be longer than the whole delta."""


def encode_answer(me: Identity, fragment: Fragment, codec: str, capture: Capture) -> list[Delta]:
    """Wait until a fragment's copy is complete, and encode its delta as chunks with the run's `codec`.

    Raises Malformed ("nonfinite") if a value is non-finite.
    """
    codec = fragment.codec(codec)
    wait_for(capture.ready)
    theta = capture.theta[: fragment.length]
    for hole in holes(fragment, theta):  # a reused buffer holds any values there
        hole.zero_()
    capture = with_plausible_decay(fragment, capture)
    # The decay must be left out before quantization, which would round it away in weights that change little.
    anchor = decayed(fragment, cast_through(fragment, capture.anchor), capture.decay_shares)
    return delta_chunks(me, codec, capture, CODECS[codec].encode_delta(anchor, theta))


def with_plausible_decay(fragment: Fragment, capture: Capture) -> Capture:
    """Drop the shares of a complete capture that are far too large for the first elements of their tensors' deltas.

    An unknown optimizer may decay much less than its groups say. The merge would then make the weights grow.
    """
    shares = []
    for span, share in zip(fragment.spans, capture.decay_shares, strict=False):
        sample = slice(span.offset, min(span.stop, span.offset + SLAB))
        anchor = capture.anchor[sample]
        theta = capture.theta[sample]
        is_plausible = torch.dist((1 - share) * anchor, theta) <= MAX_DECAY_GROWTH * torch.dist(anchor, theta)
        shares.append(share if is_plausible else 0.0)
    return replace(capture, decay_shares=tuple(shares))


def delta_chunks(me: Identity, codec: str, capture: Capture, payload: Tensor) -> list[Delta]:
    """Split the encoded delta `payload` into Delta messages, labeled with the request that `capture` answers."""
    request = capture.request
    return [
        Delta(
            **me.sender,
            term=request.term,
            round_id=request.round_id,
            attempt=request.attempt,
            fragment=request.fragment,
            base_version=capture.base_version,
            tokens_from=capture.since.tokens,
            tokens_to=capture.until.tokens,
            steps_from=capture.since.steps,
            steps_to=capture.until.steps,
            decay_shares=capture.decay_shares,
            codec=codec,
            **part,
        )
        for part in split(payload.cpu().numpy().data)
    ]


class Outbox:
    """Tracks the syncer's open delta requests, and queues all uploads.

    A delta's upload is abandoned when its request closes.
    """

    def __init__(self, me: Identity) -> None:
        self.name = me.name
        self.requests: dict[int, DeltaRequest] = {}
        """The syncer's open requests for this learner's deltas, by round number."""
        self.sender = Sender()
        self.log = TransferLog("uploading")
        self._answered: dict[int, DeltaRequest] = {}
        """The open requests for which a delta has been queued, by round number."""
        self._requested_at: dict[int, float] = {}
        """When each open delta request arrived, by round number."""

    def add_request(self, request: DeltaRequest, now: float) -> None:
        """Record the syncer's delta request. It replaces any earlier request for the same fragment."""
        if self.name in request.deferred:
            return
        of_fragment = [known for known in self.requests.values() if known.fragment == request.fragment]
        if any((known.round_id, known.attempt) > (request.round_id, request.attempt) for known in of_fragment):
            return  # overtaken by a newer one
        for known in of_fragment:
            del self.requests[known.round_id]
        self.requests[request.round_id] = request
        self._requests_changed(now)

    def update_open_requests(self, requests: Iterable[DeltaRequest], now: float) -> None:
        """Replace the open requests with those that the syncer's heartbeat lists."""
        due = [listed for listed in requests if listed.round_id in self.requests or self.name not in listed.deferred]
        self.requests = {request.round_id: request for request in due}
        self._requests_changed(now)

    def wanted(self, request: DeltaRequest) -> bool:
        """Return whether the syncer still wants a delta for `request`, which it may have closed or reissued."""
        known = self.requests.get(request.round_id)
        return known is not None and (known.term, known.attempt) == (request.term, request.attempt)

    def answer(self, request: DeltaRequest, deltas: list[Delta], captured_at: float) -> None:
        """Queue the chunks of the delta that answers `request`, stamped with how long the request waited for a step."""
        waited = max(0.0, captured_at - self._requested_at[request.round_id])
        chunks = [replace(delta, waited_seconds=waited) for delta in deltas]
        self._answered[request.round_id] = request
        self.sender.add(("answer", request.round_id), lambda: chunks, size=chunks[0].size)

    @property
    def unconfirmed(self) -> int:
        """The number of deltas, queued or sent for open requests, that the syncer has not acknowledged."""
        return sum(("answer", round_id) in self.sender for round_id in self._answered)

    def drop(self) -> None:
        """Forget all requests and uploads, after a change of syncer or a reset to the global model."""
        self.requests.clear()
        self._answered.clear()
        self._requested_at.clear()
        self.sender.clear()

    def _requests_changed(self, now: float) -> None:
        """Note when new requests arrived, and cancel the uploads for requests that were closed or reissued."""
        self._requested_at = {round_id: self._requested_at.get(round_id, now) for round_id in self.requests}
        for round_id in [round_id for round_id, request in self._answered.items() if not self.wanted(request)]:
            del self._answered[round_id]
            self.sender.discard(("answer", round_id))
