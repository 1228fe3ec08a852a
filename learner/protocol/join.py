"""The join protocol of a learner or observer. No I/O.

A process repeats Hello until a Welcome arrives, at startup and again in each new epoch. The learner that the syncer
chooses sends version 0.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, Protocol, TypeAlias

from torch import Tensor

from ...common.config import RunSettings, TaskSettings
from ...common.errors import Malformed, Occupied, PeerLost, Refused
from ...common.log import get_logger
from ...common.net.frames import split
from ...common.net.messages import Hello, Seed, SyncerHeartbeat, Welcome
from ...common.tensors.digests import digest
from ...common.tensors.fragmentation import balanced_plan
from ...common.tensors.fragments import Fragment, Plan
from ..state.identity import Identity
from ..state.mailbox import Mailbox

log = get_logger("learner")

HELLO_SECONDS = 0.5
MAX_ROUND_TRIP_SECONDS = 10.0
"""Limit of the measured round trip, which lost Hellos inflate."""
COMPARED_BYTES = 2**30
"""Bytes to compare between two received messages, so that a large model's join keeps reporting progress."""
SEED_PATIENCE = 3
"""After this many answers in a row that list the same fragments as missing, these are sent again."""


class InitialModel(Protocol):
    """The model that version 0 is read from, before it is trained."""

    def vector(self, fragment: Fragment) -> Tensor:
        """A fragment's values as a flat f32 host vector, holes zero."""

    def static_bytes(self) -> bytes:
        """The static tensors' bytes, in layout order."""


InitialModelOf: TypeAlias = Callable[[Plan], InitialModel]
"""Called with the run's plan, to send version 0 or to find out which parts need no download."""


class SeedSender:
    """Sends the requested parts of version 0. `initial_model` is None for an observer, which cannot send any."""

    def __init__(self, me: Identity, initial_model: InitialModelOf | None) -> None:
        self._me, self._initial_model = me, initial_model
        self._messages: Iterator[Seed] | None = None
        self.missing: tuple[int, ...] = ()
        """The parts that the syncer lacks, if it has chosen this learner."""
        self._repeats = self._left_bytes = 0

    @property
    def left_bytes(self) -> int:
        return self._left_bytes if self.sending else 0

    @property
    def sending(self) -> bool:
        return self._messages is not None

    def drop(self) -> None:
        """Stop sending, because a new syncer serves the run and will choose a learner again."""
        self._messages, self.missing, self._repeats = None, (), 0

    def request(self, plan: Plan, missing: tuple[int, ...], epoch: int) -> bool:
        """Handle a request for the `missing` parts. Return True if they are sent now, False if they may be in flight.

        Raises Malformed if this process is an observer.
        """
        if self._initial_model is None:
            raise Malformed("verdict", "an observer cannot send version 0")
        self._repeats = self._repeats + 1 if missing == self.missing else 0
        in_flight = bool(self.missing) and self._repeats < SEED_PATIENCE
        self.missing = missing
        if self.sending or in_flight:
            return False
        self._repeats = 0
        sizes = [*(4 * fragment.length for fragment in plan.fragments), plan.layout.static_bytes]
        self._left_bytes = sum(sizes[index] for index in missing if index < len(sizes))
        self._messages = self._parts(self._initial_model(plan), plan, missing, epoch)
        return True

    def next(self) -> Seed | None:
        """The next chunk to send. Each fragment is copied out of the model only when it is due."""
        message = next(self._messages, None) if self._messages is not None else None
        if message is None:
            self._messages = None
        else:
            self._left_bytes -= len(message.payload)
        return message

    def _parts(self, model: InitialModel, plan: Plan, missing: Sequence[int], epoch: int) -> Iterator[Seed]:
        for index in missing:
            if index > plan.static_index:
                continue
            content = _content(model, plan, index)
            fields = self._me.sender | {"fragment": index, "digest": digest(content)}
            yield from (Seed(**fields, epoch=epoch, **part) for part in split(content))


class OwnParts:
    """Finds the parts of the run's model that a joining learner already has, so that it does not download them."""

    def __init__(self, me: Identity, plan: Plan, welcome: Welcome, model: InitialModel) -> None:
        self._plan, self._model = plan, model
        self.pending = {p: (version, prefix) for p, version, prefix in welcome.unmerged if p < plan.P}
        if plan.layout.static_bytes and plan.layout.static_dtypes == me.layout.static_dtypes:
            self.pending[plan.static_index] = 0, welcome.static_digest

    def compare(self) -> Iterator[tuple[int, int, memoryview, str]]:
        """Compare the next pending parts. Yields the index, version, content and digest of those that match."""
        size = 0
        while self.pending and size < COMPARED_BYTES:
            index, (version, prefix) = self.pending.popitem()
            content = _content(self._model, self._plan, index)
            size += len(content)
            if (own := digest(content))[:16] == prefix:
                yield index, version, content, own


def _content(model: InitialModel, plan: Plan, index: int) -> memoryview:
    if index == plan.static_index:
        return memoryview(model.static_bytes())
    return model.vector(plan.fragments[index]).numpy().data.cast("B")


class Admitted(NamedTuple):
    """The run's parameters, from a Welcome and the SyncerHeartbeat before it."""

    plan: Plan
    settings: RunSettings
    task: TaskSettings | None


class JoinRequest:
    """Requests membership, and sends version 0 if the syncer requests it."""

    def __init__(self, me: Identity, mailbox: Mailbox, initial_model: InitialModelOf | None) -> None:
        self.me, self.mailbox, self.seed_sender = me, mailbox, SeedSender(me, initial_model)
        self.plan: Plan | None = None
        """The plan with which this process was admitted; it stays the same under later epochs."""
        self.round_trip_seconds: float | None = None
        """From the first Hello to the first answer."""
        self._first_hello_at = math.inf
        self._due = 0.0
        self._wait_reason: str | None = None

    def restart(self) -> None:
        """Start over, because a new syncer serves the run."""
        self.seed_sender.drop()
        self._due, self._first_hello_at, self.round_trip_seconds = 0.0, math.inf, None

    def hello(self, now: float) -> Iterator[Hello]:
        """The Hello, if it is due; at a lower rate while version 0 is being sent."""
        if now >= self._due:
            self._due = now + (2 * HELLO_SECONDS if self.seed_sender.missing else HELLO_SECONDS)
            self._first_hello_at = min(self._first_hello_at, now)
            yield self.me.hello

    def is_stalled(self, welcome: Welcome) -> bool:
        """Whether the syncer repeats its reason for a wait, which must not restart the join timeout.

        An observer waits for the run's first learner for as long as the syncer answers.
        """
        return self.me.role == "learner" and welcome.verdict == "wait" and welcome.reason == self._wait_reason

    def receive(self, welcome: Welcome, heartbeat: SyncerHeartbeat, now: float) -> Admitted | None:
        """Take the syncer's answer. Returns the run's parameters once admitted. Raises Refused or PeerLost."""
        if self.round_trip_seconds is None and now >= self._first_hello_at:
            self.round_trip_seconds = min(MAX_ROUND_TRIP_SECONDS, now - self._first_hello_at)
        if welcome.verdict == "wait":
            self._wait_reason = welcome.reason
            self.mailbox.connection.note_wait(f"its turn ({welcome.reason})" if welcome.reason else "its turn")
        elif welcome.verdict == "refused":
            error = Occupied if welcome.occupied else Refused
            raise error(f"run {self.me.run} rejects {self.me.name}: {welcome.reason}")
        elif welcome.verdict == "seed" and self.plan is not None:
            raise PeerLost(  # once the model trains, the network thread must not read it
                f"run {self.me.run} was restarted from version 0 and has lost the state that {self.me.name} had "
                "joined; restart the learner"
            )
        elif welcome.verdict == "seed":
            self.mailbox.connection.note_wait("its version 0 to be stored by the syncer")
            if self.seed_sender.request(self._plan_of(welcome), welcome.missing, welcome.epoch):
                log.info("seeding", parts=len(welcome.missing))
        elif welcome.verdict in ("welcome", "finished") and heartbeat.steps:  # else the length is not known yet
            self.seed_sender.drop()
            self.plan = self._plan_of(welcome)
            return self._admitted(self.plan, heartbeat)
        return None

    def _plan_of(self, welcome: Welcome) -> Plan:
        """The plan of the welcome. Raises Refused if this side derives or uses a different one."""
        layout = self.me.layout.with_static_dtypes(welcome.static_dtypes) if welcome.static_dtypes else self.me.layout
        plan = balanced_plan(layout, welcome.fragments)
        if plan.digest != welcome.plan_digest or (self.plan is not None and self.plan.digest != plan.digest):
            raise Refused(
                f"run {self.me.run} splits the model into {welcome.fragments} fragments differently from "
                f"{self.me.name}; use the same version of this package on both sides, and restart the learner"
            )
        return self.plan or plan

    def _admitted(self, plan: Plan, heartbeat: SyncerHeartbeat) -> Admitted:
        try:
            settings = RunSettings.from_map(heartbeat.settings)
            return Admitted(plan, settings, TaskSettings.from_map(heartbeat.task) if heartbeat.task else None)
        except Malformed as wrong:
            raise Refused(
                f"the settings of run {self.me.run} are not valid for this version ({wrong}); "
                "use the same version of this package on both sides"
            ) from wrong
