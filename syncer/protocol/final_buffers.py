"""Final buffers: selects the learner whose static tensors the final model gets, and assembles its chunks.

Learners offer static tensors that their training has changed. One of them is asked for them; another is asked if it
falls silent, stalls or sends invalid data. No socket, clock or disk: complete payloads are checked and stored by the
checkpoint writer's thread.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import torch

from ...common.errors import Malformed
from ...common.net.frames import Assembly
from ...common.net.messages import Buffers, Who
from ...common.tensors.digests import digest
from ...common.tensors.flat_vectors import DTYPE_OF
from ...common.tensors.fragments import Plan
from ...common.tensors.static_tensor_format import sizes, unpack
from ..rounds.membership import SILENCE_SECONDS

STALL_SECONDS = 8.0
"""A selected learner that sends no new chunk for this long is replaced, even if it sends other messages."""
UNDECIDED_SECONDS = 30.0
"""How long to wait for a training thread to report its buffers. An idle notebook never does, and learners that join
after the end are waiting for them.
"""


@dataclass(frozen=True, kw_only=True)
class ReceivedBuffers:
    """A complete payload of one learner, not checked yet."""

    last: Buffers
    """The chunk that completed it."""
    payload: memoryview


@dataclass
class FinalBuffers:
    """Offers of static tensors that have changed, and the transfer in progress."""

    source: Who | None = None
    """The learner that was asked for its buffers."""
    held: bool = False
    """The buffers of one learner are complete and checked."""
    checking: ReceivedBuffers | None = None
    """A complete payload that is being checked and stored."""
    offered: bool = False
    """A learner reported that some of its static tensors have changed."""
    _offers: dict[Who, tuple[int | None, float]] = field(default_factory=dict)
    """(number of tensors, time of its last message); None = its training thread has not reported it yet."""
    _undecided_since: dict[Who, float] = field(default_factory=dict)
    _rejected: set[Who] = field(default_factory=set)
    _failed: dict[Who, str] = field(default_factory=dict)
    _assembly: Assembly | None = None
    _progress_at: float = 0.0
    """When the source was selected, or its last new chunk arrived."""

    @property
    def settled(self) -> bool:
        """Whether there is nothing left to wait for."""
        return self.held or not (self._offers or self.checking)

    @property
    def failed(self) -> list[str]:
        """One message per selected learner that failed to deliver."""
        return [f"{name} {why}" for (name, _), why in self._failed.items()]

    def offer(self, who: Who, tensors: int | None, now: float) -> None:
        """Record how many static tensors changed on a learner that holds the final model."""
        is_idle = tensors is None and now - self._undecided_since.setdefault(who, now) >= UNDECIDED_SECONDS
        if tensors == 0 or is_idle or who in self._rejected:
            self._offers.pop(who, None)
            return
        self.offered |= tensors is not None
        self._offers[who] = (tensors, now)

    def select_source(self, now: float) -> None:
        """Select the first learner that made an offer, and replace it if it goes silent or stalls."""
        if self.held or self.checking:
            return
        for who in [who for who, (_, heard_at) in self._offers.items() if now - heard_at >= SILENCE_SECONDS]:
            del self._offers[who]
            if who == self.source:
                self._failed[who] = "fell silent"
        if self.source is not None and self.source in self._offers and now - self._progress_at >= STALL_SECONDS:
            self._reject(self.source, f"sent nothing new for {STALL_SECONDS:g} s")
        if self.source not in self._offers:
            able = (who for who, (tensors, _) in self._offers.items() if tensors)
            self.source, self._assembly, self._progress_at = next(able, None), None, now

    def add_chunk(self, message: Buffers, plan: Plan, epoch: int, now: float) -> ReceivedBuffers | None:
        """Add one chunk, and return the unchecked payload once it is complete.

        Raises:
            Malformed: The chunk is invalid. If it came from the selected learner, that learner is rejected.
        """
        who = message.who
        if self.held:
            return None
        if who != self.source:
            raise Malformed("stranger", "not the learner that was asked for its buffers")
        if message.epoch != epoch:
            raise Malformed("epoch", f"{message.epoch}, now {epoch}")
        if self.checking:
            return None
        try:
            self.checking = self._add(message, plan, now)
        except Malformed as error:
            self._refuse(who, error, now)
            raise
        return self.checking

    def record_check(self, received: ReceivedBuffers, refused: Malformed | None, now: float) -> None:
        """Record the result of a check. If the buffers were `refused`, another learner is asked."""
        self.checking, self.held = None, refused is None
        if refused is not None:
            self._refuse(received.last.who, refused, now)

    def _refuse(self, who: Who, error: Malformed, now: float) -> None:
        self._reject(who, f"sent invalid buffers ({error})")
        self.select_source(now)

    def _reject(self, who: Who, why: str) -> None:
        self._rejected.add(who)
        self._failed[who] = why
        self._offers.pop(who, None)

    def _add(self, message: Buffers, plan: Plan, now: float) -> ReceivedBuffers | None:
        if message.fragment != plan.static_index:
            raise Malformed("fragment", f"{message.fragment}, the static part is {plan.static_index}")
        if message.size not in sizes(plan.layout):
            raise Malformed("size", f"{message.size} bytes for a static part of {plan.layout.static_bytes}")
        self._offers[message.who] = (1, now)
        self._assembly = self._assembly or Assembly(message.size)
        before = len(self._assembly.missing)
        complete = self._assembly.add(message)
        if len(self._assembly.missing) < before:
            self._progress_at = now
        return ReceivedBuffers(last=message, payload=self._assembly.payload) if complete else None


def check(plan: Plan, received: ReceivedBuffers) -> dict[int, memoryview]:
    """Validate received buffers, and return the changed tensors by their index in `layout.static`.

    Raises:
        Malformed: The digest differs, or a value is not finite.
    """
    if digest(received.payload) != received.last.digest:
        raise Malformed("digest", "the final buffers")
    moved = unpack(plan.layout, received.payload)
    for index, values in moved.items():
        spec = plan.layout.static[index]
        dtype = DTYPE_OF[spec.dtype]
        if spec.numel and dtype.is_floating_point and not torch.isfinite(torch.frombuffer(values, dtype=dtype)).all():
            raise Malformed("nonfinite", spec.name)
    return moved
