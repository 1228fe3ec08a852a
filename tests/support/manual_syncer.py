"""The production `SyncerCore` on real sockets, with a clock and merges that advance only when the test says so.

Every reply to a learner comes from the core. This driver replaces only the syncer's loop: it keeps the log in memory,
records the traffic, and can lose or forge messages. Nothing times out while the clock stands still, so a test goes
through the same rounds on any machine:

    request = syncer.request()  # advance the clock until the next round opens
    wait_for_request(session, request)
    session.step(tokens=1)      # answers the request
    delta = syncer.delta()    # the round has closed
    syncer.merge()            # publish its update
"""

from __future__ import annotations

import itertools
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar

from decoupled_diloco.common.config import RunSettings, SyncerConfig
from decoupled_diloco.common.net.messages import (
    DeltaRequest,
    Goodbye,
    LearnerHeartbeat,
    Message,
    Plane,
    Stop,
    SyncerHeartbeat,
    Update,
    Who,
)
from decoupled_diloco.common.tensors.fragments import Plan
from decoupled_diloco.learner.model.layout import layout_of
from decoupled_diloco.learner.model.local_model import LocalModel
from decoupled_diloco.syncer.model.global_model import GlobalModel
from decoupled_diloco.syncer.protocol import actions
from decoupled_diloco.syncer.protocol.admission import plan_for
from decoupled_diloco.syncer.protocol.core import SyncerCore
from decoupled_diloco.syncer.protocol.fragment_store import FragmentStore
from decoupled_diloco.syncer.protocol.leader import Leader
from decoupled_diloco.syncer.protocol.seeding import Seeding
from decoupled_diloco.syncer.protocol.write_ahead import Records, decode_entry
from decoupled_diloco.syncer.rounds.rounds import Rounds
from decoupled_diloco.syncer.rounds.types import Contribution
from decoupled_diloco.syncer.storage.model_file import read_model
from decoupled_diloco.syncer.transport import Transport
from torch import Tensor, nn
from typing_extensions import Self
from waiting import wait_for

M = TypeVar("M", bound=Message)
HEARTBEAT_SECONDS = 0.05
"""Shorter than in a real run, so that tests need not wait for heartbeats."""
STEP_SECONDS = 1e-4
"""The duration of every learner's step on the manual clock. Hundreds of rounds pass before a learner seems silent."""
MAX_ADVANCE_SECONDS = 600.0
_numbers = itertools.count(1)


def settings(**changes: Any) -> RunSettings:
    """Settings for exact comparisons: one round at a time, which closes with its first delta, and no quantization."""
    defaults: dict[str, Any] = {
        "run": "r",
        "sync_every": 24,
        "steps": 1000,
        "fragments": 2,
        "overlap": 1,
        "grace_seconds": 0.0,
        "max_lead": 0.0,
        "weighting": "paper",
        "adopt": "overwrite",
        "codec_up": "f32",
        "codec_down": "f32",
    }
    return RunSettings(**(defaults | changes))


class ManualSyncer:
    """A syncer whose rounds the test drives. Use it as a context manager.

    Args:
        address: The broker's address.
        settings: The run's settings.
        model: Version 0. By default, the first learner sends it.
        term: The syncer's term.
        **config: Other fields of `SyncerConfig`.

    Attributes:
        heard: All messages from peers, including those that were then dropped.
        merged: All deltas that were merged, as the syncer decoded them.
        drops: Messages for which it returns True are lost, in either direction.
        forges: Replaces each message, in either direction.
    """

    def __init__(
        self, address: str, settings: RunSettings, model: nn.Module | None = None, *, term: int = 1, **config: Any
    ) -> None:
        self.address, self.settings = address, settings
        self.heard: list[Message] = []
        self.merged: list[Contribution] = []
        self.drops: Callable[[Message], bool] = lambda _: False
        self.forges: Callable[[Any], Message] = lambda message: message
        defaults: dict[str, Any] = {"task": None, "directory": Path(), "stop_seconds": MAX_ADVANCE_SECONDS}
        self._config = SyncerConfig(settings=settings, broker=address, **(defaults | config))
        self._version_zero = None if model is None else self._content_of(model)
        self._log: dict[int, Records] = {}
        self._now = 0.0
        self._outbox: deque[tuple[Message, Plane | None]] = deque()
        self._lock = threading.RLock()
        self._is_closing = False
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._start(term)

    def __enter__(self) -> Self:
        self._transport = Transport(self.address, self.settings.run, lambda *_: None, self._config.key)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_closing = True
        self._transport.wake()
        self._thread.join()
        self._transport.close()
        if self._failure is not None:
            raise self._failure

    # --- what a test reads -------------------------------------------------------------------------------------------
    @property
    def plan(self) -> Plan:
        return self._core.store.model.plan

    @property
    def public(self) -> list[Tensor]:
        """The global model, by fragment."""
        with self._lock:
            return [vector.clone() for vector in self._core.store.model.public]

    @property
    def versions(self) -> tuple[int, ...]:
        return tuple(self._core.store.model.versions)

    @property
    def model_hash(self) -> str:
        return self._core.store.model.model_hash()

    def all_of(self, kind: type[M], /, **having: Any) -> list[M]:
        """Return the messages of this kind that were heard so far and have these values."""
        with self._lock:
            return [m for m in self.heard if isinstance(m, kind) and all(getattr(m, k) == v for k, v in having.items())]

    def wait_for(self, kind: type[M], count: int = 1, /, **having: Any) -> list[M]:
        """Like `all_of`, but first wait until there are `count` such messages."""
        wait_for(lambda: len(self.all_of(kind, **having)) >= count, f"{count} {kind.KIND} with {having}")
        return self.all_of(kind, **having)

    # --- what a test does --------------------------------------------------------------------------------------------
    def request(self) -> DeltaRequest:
        """Advance the clock to the next request: that of the next round, or a new attempt of the open one."""
        wait_for(lambda: self._reports, "a learner has reported")
        with self._lock:
            self._times_steps = True
            for report in list(self._reports.values()):
                self._receive(report)
            self._advance_until(lambda: bool(self._requests))
            self.say(self._core.heartbeat(self._now))  # announces the new global step
            return self._requests.popleft()

    def delta(self) -> Contribution:
        """Wait until the open round has closed, and return its only delta."""
        wait_for(lambda: self._merges, "the round closes")
        (delta,) = self._merges[0].closed.answers
        return delta

    def merge(self) -> Tensor:
        """Wait until the open round has closed, and publish its merge. Returns the fragment's new vector."""
        fragment = self.delta().fragment
        with self._lock:
            self._merge_closed_rounds()
            return self.public[fragment]

    def finish(self) -> None:
        """End the run early. No learner gets to answer the last rounds, but last deltas that are held are merged."""

        def is_finished() -> bool:
            self._merge_closed_rounds()
            return self._core.heartbeat(self._now).state == "finished"

        with self._lock:
            self._receive(Stop(run=self.settings.run, name="test"))
            self._advance_until(is_finished)

    def stop(self) -> None:
        """Request a stop, as SIGTERM does. The syncer keeps running while a round is open."""
        with self._lock:
            self._core.stop(time.monotonic())

    def restart(self, model: nn.Module | None = None) -> None:
        """Kill the syncer, and start one with the next term: from the log, or on other storage that holds `model`."""
        with self._lock:
            if model is not None:
                self._version_zero, self._log = self._content_of(model), {}
            self._start(self._leader.term + 1)

    def say(self, message: Message, plane: Plane | None = None) -> None:
        """Publish a message."""
        with self._lock:
            if not self.drops(message):
                self._outbox.append((self.forges(message), plane))
        self._transport.wake()

    # --- the loop ----------------------------------------------------------------------------------------------------
    def _content_of(self, model: nn.Module) -> tuple[Plan, list[Tensor], bytes]:
        plan = plan_for(layout_of(model), self.settings)
        local_model = LocalModel(model, plan)
        return plan, [local_model.vector(fragment) for fragment in plan.fragments], local_model.static_bytes()

    def _start(self, term: int) -> None:
        self._leader = Leader(self._config, term, next(_numbers), time.monotonic(), HEARTBEAT_SECONDS)
        self._stage: Seeding | SyncerCore = Seeding(self._leader, read_model)
        self._requests: deque[DeltaRequest] = deque()
        self._merges: deque[actions.StartMerge] = deque()
        self._reports: dict[Who, LearnerHeartbeat] = {}
        self._times_steps = False
        """The first round opens as soon as a step has been timed, so step times are withheld until `request`."""
        if self._version_zero is not None:
            self._serve(*self._version_zero)

    def _serve(self, plan: Plan, vectors: list[Tensor], static: bytes) -> None:
        model = GlobalModel.from_version_zero(plan, self.settings, [vector.clone() for vector in vectors], static)
        store = FragmentStore(model, self._leader.term)
        rounds = Rounds(self.settings, [fragment.parameters for fragment in plan.fragments], self._leader.term)
        core = self._stage = self._core = SyncerCore(self._leader, rounds, store, self._now)
        core.end_of_run.serves_until_stopped = True
        resumed = core.wal.replay(store, None, self._log.items())
        if resumed is not None:
            core.resume(resumed, self._now, time.monotonic())

    def _run(self) -> None:
        try:
            while not self._is_closing:
                self._transport.wait(HEARTBEAT_SECONDS / 2)
                with self._lock:
                    for message in self._transport.receive():
                        self._hear(message)
                    self._tick()
                    while self._outbox:
                        self._send(*self._outbox.popleft())
        except BaseException as failure:  # noqa: BLE001 raised by __exit__
            self._failure = failure

    def _hear(self, message: Message) -> None:
        if not isinstance(message, SyncerHeartbeat):
            self.heard.append(message)
        if not (self.drops(message) or self._leader.ended):
            self._receive(self.forges(message))

    def _receive(self, message: Message) -> None:
        if isinstance(message, LearnerHeartbeat):
            if message.term == self._leader.term:
                self._reports[message.who] = message
            # Durations that the learner has measured mean nothing on the manual clock.
            step_seconds = STEP_SECONDS if self._times_steps else 0.0
            message = replace(message, step_seconds=step_seconds, last_step_age_seconds=0.0)
        elif isinstance(message, Goodbye):
            self._reports.pop(message.who, None)
        self._stage.receive(message, self._now, time.monotonic())
        if isinstance(self._stage, Seeding) and (model := self._stage.model) is not None:
            self._version_zero = model.plan, list(model.public), bytes(model.static)
            self._serve(*self._version_zero)
        self._carry_out()

    def _send(self, message: Message, plane: Plane | None) -> None:
        # Learners time their links by `sent_at`, and would extrapolate the global step by `step_seconds`.
        if isinstance(message, SyncerHeartbeat):
            message = replace(message, sent_at=time.monotonic(), step_seconds=0.0)
        elif isinstance(message, Update):
            message = replace(message, sent_at=time.monotonic())
        self._transport.send(message, plane)

    def _tick(self) -> None:
        self._stage.tick(self._now, time.monotonic())
        self._carry_out()

    def _advance_until(self, is_reached: Callable[[], bool]) -> None:
        deadline = self._now + MAX_ADVANCE_SECONDS
        self._tick()
        while not is_reached():
            assert self._now < deadline, "the syncer is waiting for something other than time"
            self._now += max(STEP_SECONDS, self._core.idle_seconds(self._now, time.monotonic()))
            self._tick()

    def _merge_closed_rounds(self) -> None:
        while self._merges:
            merge = self._merges.popleft()
            self.merged += merge.closed.answers
            self._core.merged(merge.closed, self._core.store.merge(merge.closed, merge.weighting), self._now, 0.0)
            self._carry_out()

    def _carry_out(self) -> None:
        while self._leader.actions:
            match self._leader.actions.popleft():
                case actions.Send(message, plane):
                    if isinstance(message, DeltaRequest):
                        self._requests.append(message)
                    self.say(message, plane)
                case actions.StartMerge() as merge:
                    self._merges.append(merge)
                case actions.AppendLog():
                    number = self._core.wal.position + 1
                    self._log[number] = self._core.log_entry()
                    self._core.logged(number, self._now)
                case actions.ReadLog(number):
                    self._core.store.retransmissions.loaded(number, decode_entry(self._log[number])[1])
                case actions.End(None):
                    self.say(self._core.heartbeat(self._now))
                case actions.End(error) if error is not None:
                    raise error
        if isinstance(self._stage, SyncerCore) and self._core.awaits_save:
            self._core.finish(time.monotonic())
