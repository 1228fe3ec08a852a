"""A learner's queue of bulk messages. Encoded deltas are kept for resending until their call closes. No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, replace

from torch import Tensor

from ...common.log import get_logger
from ...common.net.frames import split
from ...common.net.messages import LAST_DELTA, Call, Delta, Resend, Seed
from ...common.tensors.codec import CODECS
from ...common.tensors.device import wait_for
from ...common.tensors.flat_vectors import cast_through, holes
from ...common.tensors.fragments import Fragment
from ..state.identity import Identity
from ..state.mailbox import Capture

log = get_logger("learner")

RESEND_SECONDS = 1.0
"""Delay before resending a delta that the syncer has not listed as received. Doubles with each attempt."""
LONGEST_RESEND_SECONDS = 16.0
MISSED_MERGES = 3
"""After this many merges in a row without this learner, its deltas are more likely queued than lost."""


@dataclass
class EncodedDelta:
    """The chunks of one encoded delta, and when they were last sent."""

    call: Call
    deltas: list[Delta]
    sent_at: float | None = None
    """None while it still waits to be sent."""
    wait_seconds: float = RESEND_SECONDS


def encode_answer(me: Identity, fragment: Fragment, codec: str, capture: Capture) -> list[Delta]:
    """Wait for the capture's copy, and encode its delta as chunks with the run's `codec`.

    Raises Malformed ("nonfinite") if a value is non-finite.
    """
    codec = fragment.codec(codec)
    wait_for(capture.ready)
    theta = capture.theta[: fragment.length]
    for hole in holes(fragment, theta):  # a reused buffer holds any values there
        hole.zero_()
    return delta_chunks(me, codec, capture, CODECS[codec].encode_delta(cast_through(fragment, capture.public), theta))


def delta_chunks(me: Identity, codec: str, capture: Capture, payload: Tensor) -> list[Delta]:
    """Return the messages that carry a capture's encoded delta."""
    call = capture.call
    return [
        Delta(
            **me.sender,
            epoch=call.epoch,
            slot=call.slot,
            attempt=call.attempt,
            fragment=call.fragment,
            base_version=capture.base_version,
            tokens_from=capture.since.tokens,
            tokens_to=capture.until.tokens,
            steps_from=capture.since.steps,
            steps_to=capture.until.steps,
            codec=codec,
            **part,
        )
        for part in split(payload.cpu().numpy().data)
    ]


class Outbox:
    """Open calls under the newest epoch, the answers to them, and all bulk messages that wait to be sent."""

    def __init__(self, me: Identity) -> None:
        self.name = me.name
        self.calls: dict[int, Call] = {}
        """By slot."""
        self.queue: deque[Delta | Seed] = deque()
        self._kept: dict[int, EncodedDelta] = {}
        self._called_at: dict[int, float] = {}
        """Slot -> when its call arrived."""
        self._missed_merges = 0

    def note_merge(self, *, contributed: bool) -> None:
        self._missed_merges = 0 if contributed else self._missed_merges + 1

    def add_call(self, call: Call, now: float) -> None:
        """Take a call. A fragment has one at a time, so those of earlier slots have closed."""
        if self.name in call.deferred:
            return
        of_fragment = [known for known in self.calls.values() if known.fragment == call.fragment]
        if any((known.slot, known.attempt) > (call.slot, call.attempt) for known in of_fragment):
            return  # overtaken by a newer one
        for known in of_fragment:
            del self.calls[known.slot]
        self.calls[call.slot] = call
        self._calls_changed(now)

    def update_open_calls(self, calls: Iterable[Call], now: float) -> None:
        """Replace the open calls with those of a heartbeat, and requeue the deltas that the syncer lacks."""
        self.calls = {call.slot: call for call in calls if call.slot in self.calls or self.name not in call.deferred}
        self._calls_changed(now)
        for slot, answer in self._kept.items():
            wait = LONGEST_RESEND_SECONDS if self._missed_merges >= MISSED_MERGES else answer.wait_seconds
            late = answer.sent_at is not None and now - answer.sent_at > answer.call.transit_seconds + wait
            if late and self.name not in self.calls[slot].received:
                answer.sent_at = None
                answer.wait_seconds = min(LONGEST_RESEND_SECONDS, 2 * answer.wait_seconds)
                self.queue.append(answer.deltas[-1])  # the syncer replies with the chunks that it still lacks
                log.info("delta_resent", fragment=answer.call.fragment, slot=slot)

    def resend(self, request: Resend) -> None:
        """Queue the chunks that the syncer lacks, unless they are queued already."""
        if self.keeps(request.slot, request.attempt):
            missing, queued = set(request.chunks), set(map(id, self.queue))
            deltas = self._kept[request.slot].deltas
            self.queue.extend(delta for delta in deltas if delta.chunk in missing and id(delta) not in queued)

    def wanted(self, call: Call) -> bool:
        """Whether the call is still open, in this attempt."""
        known = self.calls.get(call.slot)
        return known is not None and (known.epoch, known.attempt) == (call.epoch, call.attempt)

    def keep(self, answer: EncodedDelta, captured_at: float) -> None:
        """Queue an answer, and keep it; it replaces one to an earlier attempt."""
        waited = max(0.0, captured_at - self._called_at[answer.call.slot])
        answer.deltas = [replace(delta, waited_seconds=waited) for delta in answer.deltas]
        self._kept[answer.call.slot] = answer
        self.queue.extend(answer.deltas)

    def next(self) -> Delta | Seed | None:
        """The next message to send, or None. Chunks of an answer that is no longer kept are dropped."""
        while self.queue:
            message = self.queue.popleft()
            if (
                not isinstance(message, Delta)
                or message.attempt == LAST_DELTA
                or self.keeps(message.slot, message.attempt)
            ):
                return message
        return None

    def keeps(self, slot: int, attempt: int) -> bool:
        """Whether the answer to this attempt is still kept."""
        return slot in self._kept and self._kept[slot].call.attempt == attempt

    def sent(self, slot: int, attempt: int, now: float) -> None:
        """The last chunk of this answer was sent."""
        if self.keeps(slot, attempt):
            self._kept[slot].sent_at = now

    @property
    def unconfirmed(self) -> int:
        """Number of answers to open calls that no SyncerHeartbeat has listed as received."""
        return sum(self.name not in self.calls[slot].received for slot in self._kept if slot in self.calls)

    def drop(self) -> None:
        """Forget all calls, answers and queued messages, after a new epoch or a reset."""
        self.calls.clear()
        self._kept.clear()
        self._called_at.clear()
        self.queue.clear()

    def _calls_changed(self, now: float) -> None:
        """Note when new calls arrived, and forget the answers to closed calls and to earlier attempts."""
        self._called_at = {slot: self._called_at.get(slot, now) for slot in self.calls}
        self._kept = {slot: answer for slot, answer in self._kept.items() if self.wanted(answer.call)}
