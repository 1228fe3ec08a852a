"""Cost-only simulation: counters, messages and merges without tensor values, for runs of any size."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from concurrent.futures import Executor
from typing import Any

from decoupled_diloco.common.net.messages import Delta, DeltaRequest, Keyframe, Message, Update
from decoupled_diloco.common.tensors.fragments import Fragment
from decoupled_diloco.learner.net.link import SessionLink
from decoupled_diloco.learner.protocol.public_model import PublicModel
from decoupled_diloco.learner.state.counters import Counters, Counts
from decoupled_diloco.learner.state.mailbox import Arrival, Boundary, Capture, Joined, TrainingStatus, UnmergedWork
from decoupled_diloco.learner.state.timing import StepTimer
from decoupled_diloco.syncer.model.global_model import MergeResult
from decoupled_diloco.syncer.protocol.fragment_store import FragmentStore
from decoupled_diloco.syncer.protocol.weighting import Weighting
from decoupled_diloco.syncer.rounds.types import ClosedRound, Contribution

from .network import SharedCopy, VirtualCore

NO_VALUES: dict[str, Any] = {"size": 0, "chunk": 0, "chunks": 1, "crc": 0, "payload": b""}
"""Fields of a bulk message without a payload."""


class CountingCore(VirtualCore):
    """A learner's core whose deltas have no values. `sizes` are the bytes that each type of message stands for."""

    def __init__(self, sizes: Mapping[type[Message], int], *arguments: Any) -> None:
        super().__init__(*arguments)
        self._sizes = sizes

    def log_finished(self, model_hash: str) -> None:
        """Log nothing, since the hash is that of a placeholder."""

    def new_model(self, *arguments: Any) -> PublicModel:
        return CountingCopy(self._sizes, self.vectors, *arguments)

    def encode(self, fragment: Fragment, codec: str, capture: Capture) -> list[Delta]:
        since, until, request = capture.since, capture.until, capture.request
        return [
            Delta(
                run=self.me.run,
                name=self.me.name,
                incarnation=self.me.incarnation,
                term=request.term,
                round_id=request.round_id,
                attempt=request.attempt,
                fragment=fragment.index,
                base_version=capture.base_version,
                tokens_from=since.tokens,
                tokens_to=until.tokens,
                steps_from=since.steps,
                steps_to=until.steps,
                codec=codec,
                **NO_VALUES,
            )
        ]


class CountingCopy(SharedCopy):
    """A placeholder for the public model that reports the sizes of the real one."""

    def __init__(self, sizes: Mapping[type[Message], int], *arguments: Any) -> None:
        super().__init__(*arguments)
        self._sizes = sizes

    @property
    def missing_bytes(self) -> int:
        return self._sizes[Keyframe] * sum(copy.wants_keyframe for copy in self._incomplete())

    @property
    def update_bytes(self) -> list[int]:
        return [self._sizes[Update]] * self.plan.P

    def size_of(self, chunk: Update | Keyframe) -> int:
        return self._sizes[type(chunk)]


class CountingStore(FragmentStore):
    """Merges deltas without values: the model stays as it is, and only its versions change."""

    def assemble(self, delta: Delta, live: Collection[str]) -> Contribution:  # noqa: ARG002
        return Contribution.announced(delta)

    def merge(self, closed: ClosedRound, weighting: Weighting, pool: Executor | None = None) -> MergeResult:  # noqa: ARG002
        return self._next_version(closed.round.fragment)

    def replay(self, first: Update, payload: memoryview, entry: int) -> None:  # noqa: ARG002
        self._advance(self._next_version(first.fragment), entry)

    def _next_version(self, fragment: int) -> MergeResult:
        model = self.model
        version, public = model.versions[fragment], model.public[fragment]
        return MergeResult(
            fragment=fragment,
            version=version + 1,
            base_version=version,
            payload=memoryview(b""),
            digest=model.version_digest(fragment),
            delta_norm=0.0,
            public=public,
            residual=model.residual[fragment],
            optimizer_state=model.optimizer_state[fragment],
        )


class CountingTrainee:
    """A learner's counters, without a model: each capture equals its anchor."""

    def __init__(self, link: SessionLink, joined: Joined, tokens_per_step: int) -> None:
        self._link, self._mailbox, self._tokens = link, link.mailbox, tokens_per_step
        self._rebases, self._share = joined.settings.rebases, 1.0
        self._counters, self._timer = Counters(link.me.who, joined.plan.P), StepTimer(link.now())
        self._anchors = list(joined.public)
        self._finished = False
        self._captured: dict[int, Counts] = {}
        """Fragment -> end of its last capture that is not adopted yet."""
        for fragment, public in enumerate(joined.public):
            self._counters.adopted(fragment, public.version)
        self._report()

    def begin_step(self, share: float) -> None:
        self._share = share

    def end_step(self) -> bool:
        tokens = max(1, round(self._share * self._tokens))
        self._counters.count(tokens)
        self._timer.enter(self._link.now())
        self._timer.leave(self._link.now())
        return self._handle(self._mailbox.boundary(tokens), is_idle=False)

    def idle(self, seconds: float) -> bool:
        self._timer.leave_out_wait(seconds)
        pending = self._mailbox.boundary()
        return self._handle(pending, is_idle=pending.is_over)

    def _handle(self, pending: Boundary, *, is_idle: bool) -> bool:
        if pending.failure is not None:
            raise pending.failure
        for arrival in pending.arrivals:
            self._adopt(arrival, reset=pending.reset)
        self._report(is_idle=is_idle)
        answered = [request for request in pending.requests if self._counters.may_answer(request, is_idle=is_idle)]
        for request in answered:
            self._mailbox.put_capture(self._capture(request))
        self._finished = pending.final is not None
        is_first_timed_step = self._counters.now.steps == 2
        has_news = answered or self._finished or is_idle or is_first_timed_step
        if has_news:  # like a session: the time of a report depends on it
            self._link.wake()
        return not (self._finished or pending.preempted)

    def close(self) -> None:
        if self._finished or self._mailbox.preempted_at is None:
            self._link.leave("finished" if self._finished else "stopped", 0.0)
            return
        deadline = self._mailbox.preempted_at + self._link.config.notice_seconds
        self._mailbox.hand_in(UnmergedWork(self._counters.last_requests(self._link.me.run), self._capture, deadline))
        self._link.leave("left", 0.0)

    def _capture(self, request: DeltaRequest) -> Capture:
        anchor = self._anchors[request.fragment]
        since, until = self._counters.captured(request)
        self._captured[request.fragment] = until
        return Capture(request, anchor.version, anchor.vector, anchor.vector, since, until, ready=())

    def _adopt(self, arrival: Arrival, *, reset: bool) -> None:
        until = self._captured.pop(arrival.fragment, None)
        is_outrun = arrival.is_delayed and self._counters.has_outrun(arrival.fragment, arrival.public.version, until)
        kept = None
        if not reset and until is not None and until == arrival.own:
            kept = until if is_outrun or self._rebases else None
        self._anchors[arrival.fragment] = arrival.public
        self._counters.adopted(arrival.fragment, arrival.public.version, kept)

    def _report(self, *, is_idle: bool = False) -> None:
        counters = self._counters
        remaining = counters.unmerged() if is_idle else None
        self._mailbox.post_status(TrainingStatus(counters.now, self._timer.times, None, counters.versions, remaining))
