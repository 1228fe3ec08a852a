"""Network thread of a learner or observer: owns its four sockets, passes messages between them and the protocol core,
and supplies the time. With several brokers, it listens to all of them and connects those sockets to the leader's.

It is a daemon thread, so it never keeps a program alive. If it fails, the session's next call raises the error.

Encoding, decoding, hashing or gathering a large fragment can take longer than the syncer waits for a heartbeat, so a
second thread sends the heartbeats that are overdue.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Protocol

import torch
import zmq

from ...common.config import HEARTBEAT_SECONDS, SLOWEST_LOCAL_BYTES_PER_SECOND, LearnerConfig
from ...common.errors import DilocoError
from ...common.log import get_logger
from ...common.net.auth_keys import held_key
from ...common.net.brokers import BrokerList, contexts_for
from ...common.net.channels import Endpoint
from ...common.net.messages import (
    ADDRESSED_KINDS,
    EVERYONE,
    MESSAGES,
    Hello,
    LearnerHeartbeat,
    Plane,
    heartbeat_topic,
    prefix,
)
from ...common.net.sockets import (
    CONTROL_MESSAGES,
    Address,
    BrokerConnection,
    Context,
    PublishSocket,
    SilenceWatch,
    SubscribeSocket,
    Waker,
    check_sockets,
    refusal_of,
    route_problem_of,
)
from ...common.process.limits import limit_of
from ...common.tensors.device import make_current
from ..arguments import may_stop
from ..protocol.core import LearnerCore
from ..protocol.heartbeat import ByteCounts
from ..protocol.join import InitialModelOf
from ..state.identity import Identity
from ..state.mailbox import Mailbox
from .thread_setup import give_way_to_training, one_thread_for_torch

log = get_logger("learner")

UP_MESSAGES = 32
"""Maximum number of chunks queued in the upload socket. Further ones wait in the protocol's own queue."""
DOWN_MESSAGES = 256
"""Maximum number of chunks queued in the bulk downlink while this thread decodes: a quarter for fetches, and the rest
for updates."""
POLL_MS = 100
"""The loop's longest sleep, and the resolution of its timers."""
BUSY_MS = 5
"""The loop's sleep while bulk messages wait for room in the socket, because no event signals that room is available."""
BATCH = 64
"""Maximum number of messages read from the control socket or the bulk socket before the other gets its turn."""
SEND_BATCH = 16
"""Maximum number of bulk messages sent in one turn of the loop."""
OVERDUE_SECONDS = HEARTBEAT_SECONDS + 2 * POLL_MS / 1000
"""Time without a heartbeat after which the heartbeat thread sends one."""
STUCK_SECONDS = 120.0
"""After the network thread has been blocked for this long, plus the time to encode the whole model, heartbeats stop, so
that the learner can be replaced."""


class SessionLink(Protocol):
    """The interface of a session's connection to the run. Link, the mesh and the simulator implement it."""

    config: LearnerConfig
    me: Identity
    mailbox: Mailbox
    may_stop: bool
    """Whether this learner is permitted to end the run."""

    def now(self) -> float:
        """Return the time in seconds, on the clock that timestamps incoming messages."""

    def wake(self) -> None:
        """Signal that the training thread has put something into the mailbox."""

    def leave(self, reason: str, patience_seconds: float) -> None:
        """Send a Goodbye and stop, giving up after `patience_seconds`. The first reason wins."""


class Link:
    """A learner's network thread and broker connection: receives the model and the syncer's requests, sends deltas."""

    def __init__(self, config: LearnerConfig, me: Identity, initial_model: InitialModelOf | None = None) -> None:
        """Prepare the network thread. Raises LimitReached if this process cannot have enough sockets or threads."""
        self._addresses = Address.parse_list(config.broker)
        count = len(self._addresses)
        check_sockets(f"{me.role} {me.name}", 4 + (count if count > 1 else 0), contexts=count, threads=3)
        self.config = config
        self.me = me
        self._key = held_key(config.key)
        self.address = self._addresses[0]
        """The broker in use."""
        self._earlier_traffic = ByteCounts()
        """Bytes sent and received through previous brokers, so that the totals survive a change of broker."""
        self._problems: list[str] = []
        self.mailbox, self.core = self.new_core(initial_model)
        self.may_stop = may_stop(self._key)
        self._waker = Waker()
        self._abandoned = False
        self._control_lock = threading.Lock()
        """Guards the control uplink, which the heartbeat thread shares. Never held during work on tensors."""
        self._overdue_at = 0.0
        self._stuck_at = math.inf
        self._thread = threading.Thread(target=self._run, name=f"diloco-link-{me.name}", daemon=True)

    def new_core(self, initial_model: InitialModelOf | None) -> tuple[Mailbox, LearnerCore]:
        """Create the protocol core and its mailbox. The mesh overrides this to create their sharded variants."""
        mailbox = Mailbox()
        return mailbox, LearnerCore(self.config, self.me, mailbox, initial_model)

    # --- for the training thread -------------------------------------------------------------------------------------
    def start(self) -> None:
        self._thread.start()

    def now(self) -> float:
        return time.monotonic()

    def wake(self) -> None:
        self._waker.wake()

    def leave(self, reason: str, patience_seconds: float) -> None:
        try:
            self.mailbox.leave(reason)
            self._waker.wake()
            self._thread.join(patience_seconds)
        finally:  # also after Ctrl-C: the thread must stop reading the model, which the script may now change
            self._abandoned = True
            if self._thread.is_alive():
                self._waker.wake()

    # --- the thread --------------------------------------------------------------------------------------------------
    def _run(self) -> None:
        """Serve until the session ends. However this thread exits, the mailbox reports it to the training thread."""
        try:
            one_thread_for_torch()
            give_way_to_training()
            make_current(self.me.model_device)
            torch.set_flush_denormal(False)  # threads inherit it, and all processes must compute the same bits
            with contexts_for(self._addresses) as contexts:
                try:
                    self._follow_leader(contexts)
                except BaseException as failure:  # noqa: BLE001 the training thread raises it
                    self._report(failure)  # a waiting join must not depend on how long closing takes
        except BaseException as failure:  # noqa: BLE001 as above
            self._report(failure)
        finally:
            if not (self.core.over or self._abandoned):  # the first failure counts
                message = f"the network thread of {self.me.name}, connected to {self.address}, has exited unexpectedly"
                self.mailbox.fail(DilocoError(message))
            self._waker.close()

    def _report(self, failure: BaseException) -> None:
        """Hand the failure over to the training thread."""
        if isinstance(failure, DilocoError):
            self.mailbox.fail(failure)
            return
        reason = limit_of(failure)
        error = DilocoError(
            f"the link of {self.me.name} to {self.address} failed: {type(failure).__name__}: {failure}"
            + (f" ({reason})" if reason else "")
        )
        error.__cause__ = failure
        self.mailbox.fail(error)
        log.error("link_failed", exc_info=failure)

    def _follow_leader(self, contexts: dict[Address, Context]) -> None:
        with closing(BrokerList(contexts if len(contexts) > 1 else {}, self.config.run, self._key)) as brokers:
            while not self.core.over and not self._abandoned:
                self._serve(contexts[self.address], brokers)

    def _serve(self, context: Context, brokers: BrokerList) -> None:
        """Exchange messages through the broker at `address`, until the session ends or the leader's broker changes."""
        address = self.address
        run = self.config.run
        topics = {Plane.CONTROL: [prefix(run, "call")], Plane.BULK: [prefix(run, "fragment", EVERYONE)]}
        for kind in ADDRESSED_KINDS:
            topics[MESSAGES[kind].PLANE].append(prefix(run, kind, self.me.name))
        heartbeats = heartbeat_topic(run)
        down = {
            Plane.CONTROL: self._subscriber(
                context, address.control_out, CONTROL_MESSAGES, *topics[Plane.CONTROL], heartbeats
            ),
            Plane.BULK: self._subscriber(context, address.bulk_out, DOWN_MESSAGES, *topics[Plane.BULK], heartbeats),
        }
        up = {
            Plane.CONTROL: PublishSocket(context, address.control_in, hwm_messages=CONTROL_MESSAGES, key=self._key),
            Plane.BULK: PublishSocket(context, address.bulk_in, hwm_messages=UP_MESSAGES, key=self._key),
        }
        connections: list[BrokerConnection] = [*down.values(), *up.values()]
        poller = zmq.Poller()
        silence = SilenceWatch()
        introduce_at = 0.0
        stuck_seconds = STUCK_SECONDS + 4 * self.me.layout.parameters / SLOWEST_LOCAL_BYTES_PER_SECOND
        for socket in (*(connection.socket for connection in connections), self._waker.socket):
            poller.register(socket, zmq.POLLIN)
        try:
            with self._heartbeat_thread(up, down):
                while not (self.core.over or self._abandoned or self._switch_broker(brokers)):
                    with self._control_lock:
                        poller.poll(BUSY_MS if self.core.busy else POLL_MS)
                        self._waker.clear()
                        self._check_connections(connections, brokers, down[Plane.CONTROL].mismatch)
                        if down[Plane.CONTROL].mismatch and time.monotonic() >= introduce_at:
                            introduce_at = time.monotonic() + HEARTBEAT_SECONDS
                            up[Plane.CONTROL].send(self.me.hello)  # the hub can only read the version, and reports it
                    self._stuck_at = time.monotonic() + stuck_seconds
                    self._receive(down)
                    self._answer_requests()
                    with self._control_lock:
                        # A reconnection must not cut the upload of version 0.
                        is_admitted = self.core.public_model is not None
                        if is_admitted and silence.check([*connections, *brokers.downlinks.values()]):
                            log.info("reconnecting", learner=self.me.name, broker=str(address))
                        self._send_control(up, down)
                    self._send_bulk(up[Plane.BULK])
        finally:
            self._earlier_traffic = self._traffic(up, down)
            for connection in connections:
                connection.close(linger=self.address == address)

    def _switch_broker(self, brokers: BrokerList) -> bool:
        """Set `address` to the broker that the active syncer uses. Return True if that is a different broker."""
        heartbeats = brokers.leader_heartbeats(self.core.ignores)
        self.core.note_busy_syncer(brokers.busy_at)
        if brokers.leader is None or brokers.leader == self.address:
            return False
        self.address = brokers.leader
        log.info("broker_changed", learner=self.me.name, broker=str(self.address), term=brokers.term)
        if heartbeats:  # the new term drops what was queued for the old leader
            self.core.receive(heartbeats[-1], Plane.CONTROL, time.monotonic())
        return True

    @contextmanager
    def _heartbeat_thread(self, up: dict[Plane, PublishSocket], down: dict[Plane, SubscribeSocket]) -> Iterator[None]:
        """Send overdue heartbeats from a second thread until the block exits."""
        stop = threading.Event()

        def run() -> None:
            try:
                while not (stop.wait(self._overdue_at - time.monotonic()) or self._abandoned):
                    with self._control_lock:
                        if (now := time.monotonic()) >= self._overdue_at:
                            self._overdue_at = now + OVERDUE_SECONDS
                            if now < self._stuck_at and (message := self.core.heartbeat(now, self._traffic(up, down))):
                                up[Plane.CONTROL].send(message)
            except Exception as failure:  # noqa: BLE001 the training thread raises it
                self._report(failure)

        thread = threading.Thread(target=run, name=f"diloco-heartbeat-{self.me.name}", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()

    def _subscriber(self, context: Context, endpoint: Endpoint, most_messages: int, *topics: bytes) -> SubscribeSocket:
        socket = SubscribeSocket(
            context,
            endpoint,
            hwm_messages=most_messages,
            key=self._key,
            on_malformed=lambda _, error: self.core.reject(error),
        )
        for topic in topics:
            socket.subscribe(topic)
        return socket

    def _check_connections(self, connections: list[BrokerConnection], brokers: BrokerList, mismatch: str) -> None:
        """Note a rejected key, an unknown host or an incompatible syncer, and log it when that changes."""
        for connection in connections:
            connection.refresh()
        if brokers.downlinks:  # report a spare's broker now, not when it is needed
            problems = brokers.problems(self.config.key)
            is_refused = brokers.all_refuse
            event = "broker_unusable"
        elif refusal := refusal_of(connections, self.config.broker, self.config.key):
            problems = [refusal]
            is_refused = True
            event = "broker_refuses"
        elif mismatch:
            problems = [mismatch]
            is_refused = True
            event = "version_differs"
        else:
            problems = [route_problem_of(connections)]
            is_refused = False
            event = "broker_unreachable"
        for problem in problems:
            if problem and problem not in self._problems:
                log.warning(event, learner=self.me.name, message=problem)
        self._problems = problems
        self.mailbox.connection.note_refusal("" if brokers.has_leader else "; ".join(problems), is_permanent=is_refused)

    def _receive(self, down: dict[Plane, SubscribeSocket]) -> None:
        for plane, downlink in down.items():
            for _ in range(BATCH):
                message = downlink.receive()
                if message is None:
                    break
                self.core.receive(message, plane, time.monotonic())

    def _answer_requests(self) -> None:
        for fragment, capture in self.core.take_captures(time.monotonic()):
            self.core.answer(fragment, capture, time.monotonic())

    def _send_control(self, up: dict[Plane, PublishSocket], down: dict[Plane, SubscribeSocket]) -> None:
        core = self.core
        now = time.monotonic()
        for uplink in up.values():
            uplink.read_subscriptions()
        connected = {"control_connected": up[Plane.CONTROL].is_connected, "bulk_connected": up[Plane.BULK].is_connected}
        for message in core.tick(now, **connected, traffic=self._traffic(up, down)):
            if up[Plane.CONTROL].send(message):
                core.sent(message, now)
                if isinstance(message, LearnerHeartbeat | Hello):
                    self._overdue_at = now + OVERDUE_SECONDS

    def _send_bulk(self, uplink: PublishSocket) -> None:
        core = self.core
        for _ in range(SEND_BATCH):
            bulk = None if self._abandoned else core.next_bulk(time.monotonic())
            # That call may have read the model. If leave() returned meanwhile, the script may have been changing it.
            if bulk is None or self._abandoned or not uplink.send(bulk):
                break
            core.sent(bulk, time.monotonic())

    def _traffic(self, up: dict[Plane, PublishSocket], down: dict[Plane, SubscribeSocket]) -> ByteCounts:
        earlier = self._earlier_traffic
        return ByteCounts(
            bytes_up=earlier.bytes_up + sum(uplink.bytes_sent for uplink in up.values()),
            bytes_down=earlier.bytes_down + sum(downlink.bytes_received for downlink in down.values()),
            gaps=earlier.gaps + sum(downlink.gaps for downlink in down.values()),
        )
