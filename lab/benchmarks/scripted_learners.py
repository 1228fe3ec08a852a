"""Scripted learners: members of a run, over real sockets, that hold no model and send the same payload each time."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any

import torch
import zmq
from decoupled_diloco.common.net.channels import Endpoint
from decoupled_diloco.common.net.frames import pack_layout, split
from decoupled_diloco.common.net.messages import (
    Delta,
    DeltaRequest,
    Hello,
    LearnerHeartbeat,
    SyncerHeartbeat,
    Welcome,
    heartbeat_topic,
    prefix,
)
from decoupled_diloco.common.net.sockets import CONTROL_MESSAGES, Address, Context, PublishSocket, SubscribeSocket
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.common.tensors.fragments import Plan
from typing_extensions import Self

BULK_MESSAGES = 16
REPORT_SECONDS = 0.5
"""Interval between Hellos, and between reports."""
STEP_SECONDS, SLOWEST_STEP_SECONDS = 1e-4, 30.0
"""Reported durations of an inner step. The typical one is so short that the syncer never waits before the next request.
One learner reports a long one, since a request is repeated after twice the slowest learner's step."""
POLL_MS = 5


class ScriptedLearner:
    """One learner: it answers each request at once."""

    def __init__(
        self, control: PublishSocket, bulk: PublishSocket, name: str, step_seconds: float, hello: dict[str, Any]
    ) -> None:
        self._control, self._bulk, self._step_seconds = control, bulk, step_seconds
        self._me = {"run": hello.pop("run"), "name": name, "incarnation": 1}
        self._hello, self._steps, self._due = hello, 0, 0.0
        self._answers: dict[int, Iterator[Delta]] = {}
        """Fragment -> what is left to send of the answer to its newest request."""
        self._unsent: Delta | None = None
        self._started_at = time.monotonic()
        """The reported steps follow the clock, because the syncer checks step times against them."""
        self._round_id = 0
        """The newest round, which it reports as the global step. That is exact if H = P."""
        self.has_joined = False

    def answer(self, request: DeltaRequest, chunks: list[dict[str, Any]]) -> None:
        self._steps += 1
        self._round_id = max(self._round_id, request.round_id)
        fields = self._me | {
            "term": request.term,
            "round_id": request.round_id,
            "attempt": request.attempt,
            "fragment": request.fragment,
            "base_version": request.version,
            "tokens_from": self._steps - 1,
            "tokens_to": self._steps,
            "steps_from": self._steps - 1,
            "steps_to": self._steps,
            "codec": "int4",
        }
        self._due = 0.0  # the syncer counts no work that was not reported
        self._answers[request.fragment] = (Delta(**fields, **chunk) for chunk in chunks)

    def send(self, term: int) -> bool:
        """Send any due report and one chunk of an answer. Returns whether more could be sent immediately."""
        if time.monotonic() >= self._due:
            self._due = time.monotonic() + REPORT_SECONDS
            self._report(term)
        while self._unsent is None and self._answers:
            fragment = next(iter(self._answers))
            self._unsent = next(self._answers[fragment], None)
            if self._unsent is None:
                del self._answers[fragment]
        if self._unsent is None or not self._bulk.send(self._unsent):
            return False
        self._unsent = None
        return True

    def _report(self, term: int) -> None:
        self._bulk.read_subscriptions()
        if not self.has_joined:
            self._control.send(Hello(**self._me, **self._hello, role="learner", bulk_connected=self._bulk.is_connected))
            return
        self._steps += 1
        self._control.send(
            LearnerHeartbeat(
                **self._me,
                term=term,
                local_steps=1 + int((time.monotonic() - self._started_at) / self._step_seconds),
                tokens=self._steps,
                step_seconds=self._step_seconds,
                last_step_age_seconds=0.0,
                inner_seconds=0.0,
                session_seconds=0.0,
                since_first_step_seconds=0.0,
                t=self._round_id,
            )
        )


class ScriptedLearners:
    """All learners of a run, in one thread, inside a `with` block."""

    def __init__(self, address: Address, run: str, plan: Plan, count: int) -> None:
        """`plan` must have equal fragments, since all answers share one payload. `count` must be at least 2."""
        self.newest_round = -1
        """Newest round requested so far. All earlier rounds are merged, except the open ones."""
        self.last_round = math.inf
        """Later requests are not answered."""
        self._term, self._requested = 0, dict[int, tuple[int, int]]()
        delta = torch.randn(plan.fragments[0].length, generator=torch.Generator().manual_seed(0)) * 1e-3
        self._chunks = split(CODECS["int4"].encode_delta(delta, torch.zeros_like(delta)).numpy().tobytes())
        hello = {"run": run, "fingerprint": plan.layout.fingerprint, "payload": pack_layout(plan.layout)}
        self._closing, context = ExitStack(), Context()
        self._closing.callback(context.term)

        def opened(kind: Any, endpoint: Endpoint, hwm_messages: int) -> Any:
            return self._closing.enter_context(closing(kind(context, endpoint, hwm_messages=hwm_messages)))

        self._down: SubscribeSocket = opened(SubscribeSocket, address.control_out, CONTROL_MESSAGES)
        for topic in (heartbeat_topic(run), prefix(run, "call"), prefix(run, "welcome")):
            self._down.subscribe(topic)
        self._learners = {
            f"learner-{i}": ScriptedLearner(
                opened(PublishSocket, address.control_in, CONTROL_MESSAGES),
                opened(PublishSocket, address.bulk_in, BULK_MESSAGES),
                f"learner-{i}",
                STEP_SECONDS if i else SLOWEST_STEP_SECONDS,
                dict(hello),
            )
            for i in range(count)
        }

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._closing.close()

    def take_turn(self) -> None:
        """Receive all pending messages and send what is possible, or wait a few milliseconds if idle."""
        while (message := self._down.receive()) is not None:
            if isinstance(message, SyncerHeartbeat) and message.term > self._term:
                self._term, self._requested = message.term, {}
                for learner in self._learners.values():
                    learner.has_joined = False
            elif isinstance(message, Welcome):
                self._learners[message.name].has_joined |= message.verdict == "welcome"
            for request in message.calls if isinstance(message, SyncerHeartbeat) else (message,):
                if not isinstance(request, DeltaRequest):
                    continue
                if self._requested.get(request.fragment, (-1, 0)) < (request.round_id, request.attempt):
                    self._requested[request.fragment] = request.round_id, request.attempt
                    self.newest_round = max(self.newest_round, request.round_id)
                    for learner in self._learners.values() if request.round_id <= self.last_round else ():
                        learner.answer(request, self._chunks)
        if not sum(learner.send(self._term) for learner in self._learners.values()):
            self._down.socket.poll(POLL_MS, zmq.POLLIN)
