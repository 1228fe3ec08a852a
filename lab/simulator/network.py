"""A virtual network on which the syncer core and the learner cores exchange messages in virtual time.

Both sides are production code; only the network between them is simulated. Events run in time order, and ties in the
order in which they were scheduled, so the same seed gives a bit-identical run and tape.
"""

from __future__ import annotations

import copy
import heapq
import math
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from typing import Any

from decoupled_diloco.common.config import HEARTBEAT_SECONDS, LearnerConfig, SyncerConfig
from decoupled_diloco.common.errors import DilocoError, MergeFailed
from decoupled_diloco.common.net.messages import EVERYONE, MAX_OPEN_REQUESTS, Message, Plane, SyncerHeartbeat, Who
from decoupled_diloco.common.run import stored
from decoupled_diloco.common.run.tape import TapeWriter
from decoupled_diloco.learner.protocol.core import LearnerCore
from decoupled_diloco.learner.protocol.heartbeat import ByteCounts
from decoupled_diloco.learner.protocol.public_model import PublicModel
from decoupled_diloco.learner.state.identity import Identity
from decoupled_diloco.learner.state.mailbox import Joined, Mailbox, PublicFragment
from decoupled_diloco.monitor.plan.request import Machine
from decoupled_diloco.syncer.guard import Guard
from decoupled_diloco.syncer.model.global_model import GlobalModel, MergeResult, Snapshot
from decoupled_diloco.syncer.protocol.actions import (
    AppendLog,
    End,
    Event,
    PublishStatus,
    ReadLog,
    RecordEvaluation,
    RecordMetrics,
    Rejected,
    Save,
    Send,
    StartMerge,
    StoreLength,
)
from decoupled_diloco.syncer.protocol.bookkeeping import Bookkeeping
from decoupled_diloco.syncer.protocol.core import SyncerCore
from decoupled_diloco.syncer.protocol.fragment_store import FragmentStore
from decoupled_diloco.syncer.protocol.leader import Leader
from decoupled_diloco.syncer.protocol.weighting import Weighting
from decoupled_diloco.syncer.protocol.write_ahead import Records, decode_entry
from decoupled_diloco.syncer.rounds.rounds import Rounds
from decoupled_diloco.syncer.rounds.types import ClosedRound
from torch import Tensor
from typing_extensions import assert_never

TERM = 1
LEAST_MERGE_SECONDS = 0.001
"""Assumed duration of the merge of a small fragment: virtual time does not depend on this machine's speed."""
POLL_SECONDS = 0.1
"""Polling interval of a joining learner, as in the real link."""
VECTORS_KEPT = 4
"""Versions of each fragment that are kept for learners on slow links."""


@dataclass(frozen=True, kw_only=True)
class NetworkPath:
    """Path between each learner and the syncer."""

    latency_seconds: float = 0.01
    """One-way latency."""
    megabit: float = 0.0
    """Mbit/s in each direction of a learner's link; 0 = no limit."""
    machines: Mapping[str, Machine] = field(default_factory=dict)
    """Learners that have a different link, by name."""

    def latency_of(self, learner: str) -> float:
        machine = self.machines.get(learner)
        return machine.rtt_ms / 2000 if machine and machine.rtt_ms else self.latency_seconds

    def lines(self, learner: str) -> tuple[Line, Line]:
        """A new uplink and downlink for this learner."""
        machine = self.machines.get(learner, Machine())
        return Line(machine.up_mbit or self.megabit), Line(machine.down_mbit or self.megabit)

    def delays(self, message: Message, learner: str, now: float) -> Iterable[float]:
        """Return the delivery delay, in seconds, of each copy of a message to or from `learner`.

        Override this to drop (no delays), duplicate or reorder messages.
        """
        del message, now
        return (self.latency_of(learner),)


@dataclass
class VirtualStorage:
    """The newest checkpoint and the log, which outlive a syncer."""

    latency_seconds: float = 0.0
    """Duration of a write. An entry is durable after half of it, so a kill can separate it from its publication."""
    away_until: float = 0.0
    """Writes wait until this time."""
    snapshot: Snapshot | None = None
    bookkeeping: Bookkeeping | None = None
    """The newest checkpoint. Version 0 has no bookkeeping."""
    entries: dict[int, Records] = field(default_factory=dict)

    @property
    def log_position(self) -> int:
        return self.bookkeeping.log_position if self.bookkeeping else 0

    def save(self, checkpoint: Save) -> None:
        """Replace the checkpoint, and truncate the log to the previous one."""
        self.entries = {number: records for number, records in self.entries.items() if number > self.log_position}
        self.snapshot = checkpoint.snapshot
        self.bookkeeping = stored.decode(stored.encode(checkpoint.bookkeeping), Bookkeeping)


def payload_bytes(message: Message) -> int:
    """Bytes of a message without its header."""
    return len(getattr(message, "payload", b""))


class VirtualNetwork:
    """Event loop in virtual time, with the syncer and the links to all learners."""

    def __init__(
        self,
        config: SyncerConfig,
        rounds: Rounds,
        store: FragmentStore,
        path: NetworkPath,
        *,
        core: Callable[..., VirtualCore] | None = None,
        heartbeat_seconds: float = HEARTBEAT_SECONDS,
        poll_seconds: float = POLL_SECONDS,
        merge_seconds: float = LEAST_MERGE_SECONDS,
        size_of: Callable[[Message], int] = payload_bytes,
        on_heartbeat: Callable[[float, int], object] = lambda now, t: None,  # noqa: ARG005
        storage: VirtualStorage | None = None,
        guard: Guard | None = None,
    ) -> None:
        """Create the network and its syncer.

        Args:
            config: The syncer's configuration.
            rounds: The syncer's rounds.
            store: Holds version 0.
            path: Latency and bandwidth of the learners' links.
            core: Factory for the learners' cores.
            heartbeat_seconds: Heartbeat interval; raise it for long steps.
            poll_seconds: Polling interval during a join; raise it for long joins.
            merge_seconds: Duration of each merge.
            size_of: Returns a message's size on a link, in bytes.
            on_heartbeat: Called with the time and the global step at each heartbeat.
            storage: If None, writes are instant and discarded, so the syncer cannot be killed.
            guard: Handles exceptions in the syncer's status. By default, they propagate.
        """
        self.now, self.poll_seconds = 0.0, poll_seconds
        self.path, self._size_of, self._on_heartbeat = path, size_of, on_heartbeat
        self.core_type, self.heartbeat_seconds, self.merge_seconds = (
            core or VirtualCore,
            heartbeat_seconds,
            merge_seconds,
        )
        leader = Leader(config, TERM, number=1, real=0.0, heartbeat_seconds=heartbeat_seconds, guard=guard)
        self.syncer = SyncerCore(leader, rounds, store, self.now)
        self.rounds, self.store = rounds, store
        self.storage, self.is_down = storage, False
        if storage is not None:
            storage.snapshot = store.model.snapshot()
        self.tape_of: Callable[[int], TapeWriter | None] = lambda _: None
        """Opens the tape of a restarted syncer, given its term."""
        self.at_finish: Callable[[], object] = lambda: None
        """Called when the final model exists, before the learners have confirmed it."""
        self.vectors: OrderedDict[str, Tensor] = OrderedDict()
        """Digest -> public vector of the newest versions, so that each learner need not decode them again."""
        self._order = count()
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._links: dict[Who, VirtualLink] = {}
        self._heartbeat: SyncerHeartbeat | None = None
        self._tick_at = math.inf
        self._error: DilocoError | None = None
        self.outliers: set[str] = set()
        """The learners that the syncer has named as outliers."""
        self.rejected: Counter[tuple[str, str]] = Counter()
        """The messages that the syncer has rejected, by learner and reason."""

    def at(self, when: float, action: Callable[[], object]) -> None:
        """Schedule `action` at time `when`, or now if that has passed."""
        heapq.heappush(self._events, (max(when, self.now), next(self._order), action))

    def run(self) -> None:
        """Run until the syncer exits. Errors of the syncer or a learner propagate."""
        self._tick_by(self.now)
        while not self.syncer.leader.ended:
            self.now, _, action = heapq.heappop(self._events)
            action()
        self.rounds.close_tape()
        if self._error is not None:
            raise self._error

    # --- the syncer --------------------------------------------------------------------------------------------------
    def kill_syncer(self, away_seconds: float) -> None:
        """Kill the syncer unless it is down already, and start a new one from the storage after `away_seconds`."""
        if not self.is_down:
            self.is_down = True
            self.rounds.close_tape()
            self.at(self.now + away_seconds, self.restart_syncer)

    def restart_syncer(self, steps: int = 0) -> None:
        """Start a new syncer from the storage. `steps` changes the run's length, as --steps does."""
        old, model, storage = self.syncer, self.store.model, self.storage
        if storage is None or storage.snapshot is None:
            raise ValueError("a syncer cannot restart without storage")
        term = old.leader.term + 1
        settings = replace(old.settings, steps=steps or old.settings.steps)
        config = replace(old.config, settings=settings, open_length=not old.steps)
        leader = Leader(config, term, term, self.now, self.heartbeat_seconds, guard=old.leader.guard)
        model = GlobalModel(model.plan, config.settings, storage.snapshot, model.static)
        FragmentStore.__init__(self.store, model, term)  # resets its state, but keeps a subclass's behavior
        entries = [entry for entry in storage.entries.items() if entry[0] > storage.log_position]
        self.rounds = Rounds(config.settings, self.rounds.sizes, term, self.tape_of(term))
        core = self.syncer = SyncerCore(leader, self.rounds, self.store, self.now)
        resumed = core.wal.replay(self.store, copy.deepcopy(storage.bookkeeping), entries)
        if resumed is not None:
            core.resume(resumed, self.now, self.now)
        if core.end_of_run.model_hash:
            self.at_finish()
        self.is_down, self._tick_at = False, math.inf
        self._tick_by(self.now)

    def _unless_killed(self, when: float, action: Callable[[], object]) -> None:
        syncer = self.syncer
        self.at(when, lambda: action() if self.syncer is syncer and not self.is_down else None)

    def _receive(self, message: Message) -> None:
        """The syncer ticks after everything that arrives at this moment, as in its own loop."""
        if self.is_down:
            return
        self.syncer.receive(message, self.now, self.now)
        self._carry_out()
        self._tick_by(self.now)

    def _tick_by(self, due: float) -> None:
        """Tick at `due` at the latest. One tick is scheduled at a time; one that was overtaken does nothing."""
        if due < self._tick_at:
            self._tick_at = due
            self._unless_killed(due, lambda: self._tick() if self._tick_at <= self.now else None)

    def _tick(self) -> None:
        self._tick_at = math.inf
        self.syncer.health.broker_problem = ""
        self.syncer.tick(self.now, self.now)
        self._carry_out()
        self._tick_by(max(self.now + self.syncer.idle_seconds(self.now, self.now), math.nextafter(self.now, math.inf)))

    def _carry_out(self) -> None:
        while self.syncer.actions:
            match self.syncer.actions.popleft():
                case Send(message, plane):
                    self._broadcast(message, plane or message.PLANE)
                case StartMerge(closed, weighting):
                    result = self._computed(closed, weighting)
                    self._unless_killed(self.now + self.merge_seconds, partial(self._merged, closed, result))
                case AppendLog():
                    self._append(self.syncer.wal.position + 1)
                case ReadLog(entry):
                    latency = self.storage.latency_seconds if self.storage else 0.0
                    self._unless_killed(self.now + latency, partial(self._read, entry))
                case Save() as save if self.storage is not None:
                    written_at = max(self.now, self.storage.away_until) + self.storage.latency_seconds
                    self._unless_killed(written_at, partial(self.storage.save, save))
                case Event("outlier", fields):
                    self.outliers.add(fields["learner"])
                case Rejected(learner, reason):
                    self.rejected[learner, reason] += 1
                case End(error):
                    self._error = error
                case Save() | Event() | RecordMetrics() | RecordEvaluation() | PublishStatus() | StoreLength():
                    pass  # a virtual run has no folder and no Redis
                case unknown:
                    assert_never(unknown)
        if self.syncer.awaits_save:
            self.syncer.finish(self.now)
            self.at_finish()

    def _append(self, number: int) -> None:
        if (storage := self.storage) is None:
            self.syncer.logged(number, self.now)
            return
        entry, begins_at = {number: self.syncer.log_entry()}, max(self.now, storage.away_until)
        self._unless_killed(begins_at + storage.latency_seconds / 2, lambda: storage.entries.update(entry))
        self._unless_killed(begins_at + storage.latency_seconds, partial(self._logged, number))

    def _read(self, entry: int) -> None:
        records = self.storage.entries.get(entry) if self.storage else None
        self.store.retransmissions.loaded(entry, decode_entry(records)[1] if records else ())
        self._tick_by(self.now)

    def _logged(self, number: int) -> None:
        self.syncer.logged(number, self.now)
        self._carry_out()
        self._tick_by(self.now)

    def _computed(self, closed: ClosedRound, weighting: Weighting) -> MergeResult | MergeFailed:
        try:
            return self.store.merge(closed, weighting)
        except MergeFailed as failed:
            return failed

    def _merged(self, closed: ClosedRound, result: MergeResult | MergeFailed) -> None:
        if isinstance(result, MergeResult):
            self.vectors[result.digest] = result.public
            while len(self.vectors) > VECTORS_KEPT * self.store.model.plan.P:
                self.vectors.popitem(last=False)
        self.syncer.merged(closed, result, self.now, self.merge_seconds)
        self._carry_out()
        self._tick_by(self.now)  # there is room for another round now

    # --- lines -------------------------------------------------------------------------------------------------------
    def connect(self, link: VirtualLink) -> None:
        """Connect a learner. Its predecessor may still be uploading its last deltas."""
        self._links = {who: other for who, other in self._links.items() if other.ended_at == math.inf}
        self._links[link.me.who] = link
        if self._heartbeat is not None:
            for plane in Plane:
                self._to_learner(link, self._heartbeat, plane)

    def to_syncer(self, link: VirtualLink, message: Message) -> float:
        """Send a learner's message; returns the time at which all of it has left."""
        leaves_at = link.up.send(self.now, self._size_of(message), message.PLANE)
        for delay in self.path.delays(message, link.name, self.now):
            self.at(leaves_at + delay, lambda: self._receive(message) if link.ended_at >= leaves_at else None)
        return leaves_at

    def _broadcast(self, message: Message, plane: Plane) -> None:
        if isinstance(message, SyncerHeartbeat):
            self._heartbeat = message
            if plane is Plane.CONTROL:  # it comes back from the broker
                self._on_heartbeat(self.now, message.t)
                self._unless_killed(self.now, lambda: self.syncer.receive(message, self.now, self.now))
        for (name, _), link in sorted(self._links.items()):
            if getattr(message, "name", EVERYONE) in (name, EVERYONE):
                self._to_learner(link, message, plane)

    def _to_learner(self, link: VirtualLink, message: Message, plane: Plane) -> None:
        leaves_at = link.down.send(self.now, self._size_of(message), plane)
        for delay in self.path.delays(message, link.name, self.now):
            self.at(leaves_at + delay, lambda: link.receive(message, plane))


@dataclass
class Line:
    """One direction of a learner's link. Bulk messages are serialized; control messages bypass them."""

    megabit: float
    """0 = no limit."""
    free_at: float = 0.0
    bytes: int = 0

    def send(self, now: float, size: int, plane: Plane) -> float:
        """Send `size` bytes; returns the time at which all of them have left."""
        self.bytes += size
        if plane is Plane.CONTROL:
            return now
        seconds = size * 8 / (self.megabit * 1e6) if self.megabit else 0.0
        self.free_at = max(now, self.free_at) + seconds
        return self.free_at


class VirtualLink:
    """The virtual counterpart of `Link`: connects a learner's core to the virtual network."""

    def __init__(self, network: VirtualNetwork, config: LearnerConfig, me: Identity) -> None:
        self.config = config
        self.me = me
        self.mailbox = Mailbox(max_queued=MAX_OPEN_REQUESTS)  # encoding takes no virtual time, so nothing waits for it
        self.may_stop = False
        self.name, self.ended_at = me.name, math.inf
        self.on_joined: Callable[[VirtualLink, Joined], object] = lambda link, joined: None  # noqa: ARG005
        """Called once, when the whole model has arrived."""
        self.up, self.down = network.path.lines(me.name)
        self._network, self.has_joined = network, False
        self.core = network.core_type(network.vectors, config, me, self.mailbox)

    @property
    def is_fetching(self) -> bool:
        model = self.core.public_model
        return model is not None and model.is_fetching

    def now(self) -> float:
        return self._network.now

    def start(self) -> None:
        self._network.connect(self)
        self._poll_regularly()

    def receive(self, message: Message, plane: Plane) -> None:
        if self.ended_at < math.inf:
            return
        self.core.receive(message, plane, self.now())
        if self.has_joined and not (self.mailbox.leaving or self.is_fetching or self.core.busy):
            return  # what is due can wait for the next step or poll
        if not self.has_joined and (joined := self.mailbox.wait_joined(0.0)) is not None:
            self.has_joined = True
            self.on_joined(self, joined)
        self.wake()

    def wake(self) -> None:
        """Send whatever is due."""
        if self.ended_at < math.inf:
            return
        for fragment, capture in self.core.take_captures(self.now()):
            self.core.answer(fragment, capture, self.now())
        traffic = ByteCounts(self.up.bytes, self.down.bytes)
        for message in self.core.tick(self.now(), control_connected=True, bulk_connected=True, traffic=traffic):
            self.core.sent(message, self._network.to_syncer(self, message))
        while (bulk := self.core.next_bulk(self.now())) is not None:
            self.core.sent(bulk, self._network.to_syncer(self, bulk))
        if self.core.over:
            self.abandon()

    def leave(self, reason: str, patience_seconds: float = 0.0) -> None:
        del patience_seconds
        self.mailbox.leave(reason)
        self.wake()

    def abandon(self) -> None:
        """Exit without a goodbye, losing any data that has not been sent yet."""
        self.ended_at = min(self.ended_at, self.now())

    def _poll_regularly(self) -> None:
        if self.ended_at == math.inf:
            self.wake()
            interval = self._network.heartbeat_seconds if self.has_joined else self._network.poll_seconds
            self._network.at(self.now() + interval, self._poll_regularly)


class VirtualCore(LearnerCore):
    """A learner's core that shares decoded vectors with others of this process."""

    def __init__(self, vectors: OrderedDict[str, Tensor], *arguments: Any) -> None:
        super().__init__(*arguments)
        self.vectors = vectors

    def new_model(self, *arguments: Any) -> PublicModel:
        return SharedCopy(self.vectors, *arguments)


class SharedCopy(PublicModel):
    """Reuses vectors that the syncer or another learner in this process has already computed."""

    def __init__(self, vectors: OrderedDict[str, Tensor], *arguments: Any) -> None:
        super().__init__(*arguments)
        self._vectors = vectors

    def decode(self, held: PublicFragment, update: Any, payload: memoryview) -> Tensor:
        vector = self._vectors.get(update.digest)
        return super().decode(held, update, payload) if vector is None else vector
