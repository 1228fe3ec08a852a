"""The join protocol of a learner or observer. No I/O.

A process repeats Hello until a Welcome arrives, at startup and again in each new term. The learner that the syncer
chooses sends version 0.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple, Protocol, TypeAlias

from torch import Tensor

from ...common.config import RunSettings, TaskSettings
from ...common.errors import Malformed, Occupied, PeerLost, Refused
from ...common.log import get_logger
from ...common.net.frames import split
from ...common.net.messages import Hello, Seed, SyncerHeartbeat, Welcome
from ...common.net.transfer import Sender
from ...common.tensors.digests import digest
from ...common.tensors.fragmentation import balanced_plan
from ...common.tensors.fragments import Fragment, Plan
from ..state.identity import Identity
from ..state.mailbox import Mailbox

log = get_logger("learner")

HELLO_SECONDS = 0.5
MAX_ROUND_TRIP_SECONDS = 10.0
"""Upper limit of the round-trip time measured during the join, because lost join requests inflate it."""
COMPARED_BYTES = 2**30
"""Bytes of the local model to compare with the run's at a time, so that messages are still handled in between."""


class InitialModel(Protocol):
    """The user's model before training. The network thread reads it, which is safe only while join() blocks."""

    def vector(self, fragment: Fragment) -> Tensor:
        """Return a fragment's values as a flat f32 host vector, with zeros as padding."""

    def static_bytes(self) -> bytes:
        """Return the static tensors' bytes, in layout order."""


InitialModelOf: TypeAlias = Callable[[Plan], InitialModel]
"""A function that wraps the local model, given its fragments, to upload it as the starting weights or compare it."""


class OwnParts:
    """Finds the parts of the run's model that a joining learner already has, so that it does not download them."""

    def __init__(self, me: Identity, plan: Plan, welcome: Welcome, model: InitialModel) -> None:
        self._plan = plan
        self._model = model
        self.pending = {p: (version, prefix) for p, version, prefix in welcome.unmerged if p < plan.P}
        if plan.layout.static_bytes and plan.layout.static_dtypes == me.layout.static_dtypes:
            self.pending[plan.static_index] = 0, welcome.static_digest

    def compare(self) -> Iterator[tuple[int, int, memoryview, str]]:
        """Hash more local fragments. Yield (index, version, content, digest) of those that equal the run's."""
        size = 0
        while self.pending and size < COMPARED_BYTES:
            index, (version, prefix) = self.pending.popitem()
            content = _read_model(self._model, self._plan, index)
            size += len(content)
            if (own := digest(content))[:16] == prefix:
                yield index, version, content, own


def _read_model(model: InitialModel, plan: Plan, index: int) -> memoryview:
    if index == plan.static_index:
        return memoryview(model.static_bytes())
    return model.vector(plan.fragments[index]).numpy().data.cast("B")


def _read_seed_chunks(me: Identity, model: InitialModel, plan: Plan, index: int, term: int) -> list[Seed]:
    content = _read_model(model, plan, index)
    fields = me.sender | {"fragment": index, "digest": digest(content)}
    return [Seed(**fields, term=term, **part) for part in split(content)]


class Admitted(NamedTuple):
    """The run's fragment plan, settings and global step, as a learner receives them when the syncer admits it."""

    plan: Plan
    settings: RunSettings
    task: TaskSettings | None
    t: int
    """The run's global step when the syncer admitted this process."""
    weights_id: str


class JoinRequest:
    """Asks the syncer for admission, and uploads the starting weights if asked. An observer has no `initial_model`."""

    def __init__(self, me: Identity, mailbox: Mailbox, sender: Sender, initial_model: InitialModelOf | None) -> None:
        self.me = me
        self.mailbox = mailbox
        self._sender = sender
        self._initial_model = initial_model
        self.admitted: Admitted | None = None
        """The run's parameters from the latest admission, or None before the first. The plan never changes."""
        self.round_trip_seconds: float | None = None
        """The time from the first join request (Hello) to the syncer's first reply, or None until one arrives."""
        self._first_hello_at = math.inf
        self._due = 0.0
        self._countdown: int | None = None
        """The progress value in the syncer's last reply if that said "wait", or None. A change restarts the timeout."""
        self._seeds: set[int] = set()
        """The parts of the starting weights that the syncer has asked this learner to upload; usually empty."""
        self._own_parts: OwnParts | None = None

    @property
    def is_seeding(self) -> bool:
        return bool(self._seeds)

    def restart(self) -> None:
        """Start over, because a new syncer serves the run."""
        self._stop_seeding()
        self.end_comparison()
        self._due = 0.0
        self._first_hello_at = math.inf
        self.round_trip_seconds = None

    @property
    def is_comparing(self) -> bool:
        """Whether the learner's own model is being compared with the run's. Nothing is fetched meanwhile."""
        return self._own_parts is not None

    def begin_comparison(self, plan: Plan, welcome: Welcome) -> None:
        if self._initial_model is not None and welcome.static_digest:
            self._own_parts = OwnParts(self.me, plan, welcome, self._initial_model(plan))

    def compare(self) -> Iterator[tuple[int, int, memoryview, str]]:
        """Compare more of the local model with the run's. Yield (index, version, content, digest) for each match."""
        if self._own_parts is not None:
            yield from self._own_parts.compare()
            if not self._own_parts.pending:
                self.end_comparison()

    def end_comparison(self) -> None:
        self._own_parts = None

    def make_due(self) -> None:
        """Send the next join request without the usual pause."""
        self._due = 0.0

    def hello(self, now: float) -> Iterator[Hello]:
        """Yield a join request if one is due. They are less frequent while the starting weights are being uploaded."""
        if now >= self._due:
            self._due = now + (2 * HELLO_SECONDS if self.is_seeding else HELLO_SECONDS)
            self._first_hello_at = min(self._first_hello_at, now)
            yield self.me.hello

    def _shows_progress(self, welcome: Welcome, heartbeat: SyncerHeartbeat) -> bool:
        """Return whether `welcome` restarts the join timeout. A "wait" verdict does only if its countdown changed.

        A process that cannot supply the initial model waits for one that can, for as long as the syncer answers.
        """
        is_stalled = welcome.verdict == "wait" and welcome.countdown == self._countdown
        awaits_first_learner = not self.me.share_model and not heartbeat.model_bytes
        return not is_stalled or awaits_first_learner or self.me.role == "observer"

    def receive(self, welcome: Welcome, heartbeat: SyncerHeartbeat, now: float) -> Admitted | None:
        """Handle the syncer's reply to a join request. Return the run's parameters, or None if not admitted yet.

        Raises Refused or PeerLost.
        """
        if self.round_trip_seconds is None and now >= self._first_hello_at:
            self.round_trip_seconds = min(MAX_ROUND_TRIP_SECONDS, now - self._first_hello_at)
        if self._shows_progress(welcome, heartbeat):
            self.mailbox.connection.note_progress(now)
        self._countdown = welcome.countdown if welcome.verdict == "wait" else None
        if welcome.verdict != "seed":
            self._stop_seeding()
        if welcome.verdict == "wait":
            self.mailbox.connection.note_wait(f"its turn ({welcome.reason})" if welcome.reason else "its turn")
        elif welcome.verdict == "refused":
            error = Occupied if welcome.occupied else Refused
            raise error(f"run {self.me.run} rejects {self.me.name}: {welcome.reason}")
        elif welcome.verdict == "seed" and self.admitted is not None:
            raise PeerLost(  # once the model trains, the network thread must not read it
                f"run {self.me.run} was restarted from version 0 and has lost the state that {self.me.name} had "
                "joined; restart the learner"
            )
        elif welcome.verdict == "seed" and not self.me.share_model:
            raise Refused(
                f"run {self.me.run} asked for the weights of {self.me.name}, which had not offered them, so none were "
                "sent; pass --share-model only if the hub and all of the run's members may have your model"
            )
        elif welcome.verdict == "seed":
            self.mailbox.connection.note_wait("its version 0 to be stored by the syncer")
            self._seed(self._plan_of(welcome), welcome)
        elif welcome.verdict in ("welcome", "finished") and heartbeat.steps:  # else the length is not known yet
            self.admitted = self._admit(self._plan_of(welcome), welcome, heartbeat)
            return self.admitted
        return None

    def _seed(self, plan: Plan, welcome: Welcome) -> None:
        """Upload the starting weights that the syncer lacks, unless in flight. Raises Malformed in an observer."""
        if self._initial_model is None:
            raise Malformed("verdict", "an observer cannot send version 0")
        if not self.is_seeding:
            log.info("seeding", parts=len(welcome.missing))
        sizes = [*(4 * fragment.length for fragment in plan.fragments), plan.layout.static_bytes]
        parts = [index for index in welcome.missing if index < len(sizes) and ("seed", index) not in self._sender]
        if not parts:
            return
        model = self._initial_model(plan)
        self._seeds.update(parts)
        for index in parts:
            chunks = partial(_read_seed_chunks, self.me, model, plan, index, welcome.term)
            self._sender.add(("seed", index), chunks, size=sizes[index])

    def _stop_seeding(self) -> None:
        while self._seeds:
            self._sender.discard(("seed", self._seeds.pop()))

    def _plan_of(self, welcome: Welcome) -> Plan:
        """Derive the fragment plan for `welcome`. Raises Refused if it differs from the syncer's or the one in use."""
        layout = self.me.layout.with_static_dtypes(welcome.static_dtypes) if welcome.static_dtypes else self.me.layout
        plan = balanced_plan(layout, welcome.fragments)
        in_use = self.admitted.plan if self.admitted else plan
        if not plan.digest == in_use.digest == welcome.plan_digest:
            raise Refused(
                f"run {self.me.run} splits the model into {welcome.fragments} fragments differently from "
                f"{self.me.name}; use the same version of this package on both sides, and restart the learner"
            )
        return in_use

    def _admit(self, plan: Plan, welcome: Welcome, heartbeat: SyncerHeartbeat) -> Admitted:
        try:
            settings = RunSettings.from_map(heartbeat.settings)
            task = TaskSettings.from_map(heartbeat.task) if heartbeat.task else None
            return Admitted(plan, settings, task, heartbeat.t, welcome.weights_id)
        except Malformed as error:
            raise Refused(
                f"the settings of run {self.me.run} are not valid for this version ({error}); "
                "use the same version of this package on both sides"
            ) from error
