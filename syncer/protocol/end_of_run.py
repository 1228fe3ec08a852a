"""End of a run: waits until every learner holds the final model, and one of them has delivered its buffers. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

from ...common.config import SyncerConfig
from ...common.errors import Malformed
from ...common.net.messages import Buffers, Goodbye, Hello, Who
from ...common.printable import first_names
from ..model.global_model import GlobalModel
from .actions import Actions, StoreBuffers, StoredBuffers
from .admission import Reply
from .final_buffers import FinalBuffers

LINGER_SECONDS = 2.0
"""After the end, the time without a request before the syncer ends."""
RETURN_SECONDS, RETURN_LINGER_SECONDS = 30.0, 10.0
"""The same for a syncer restarted on a finished run, whose learners may be starting: the wait for the first request,
and for each further one."""
MAX_EXPECTED = 1_000
"""Maximum number of names to wait for: more than a run has learners, so that invented names cannot fill the memory."""
SILENT = "no goodbye"
OTHER_MODEL = "another final model"


class EndOfRun:
    """Who still has to confirm the final model, which buffers it gets, and when the syncer may end."""

    def __init__(self, config: SyncerConfig, epoch: int, actions: Actions) -> None:
        self._config, self._epoch, self._actions = config, epoch, actions
        self.confirmations = Confirmations()
        self.buffers = FinalBuffers()
        self.model_hash = ""
        """Of the final model; '' before the end."""
        self.is_resumed = False
        """The run was finished before this syncer started."""
        self.serves_until_stopped = False
        self.requested_at = -math.inf
        """Time of the last Hello, Fetch or Metrics of any process, on the steady clock, which needs a broker."""
        self._finished_at = 0.0

    @property
    def unconfirmed(self) -> dict[str, str]:
        """Names of learners that did not confirm the final model, with the reason; none before there is one."""
        return self.confirmations.missing if self.model_hash else {}

    def finish(self, model_hash: str, real: float, *, is_resumed: bool) -> None:
        """The final model is saved."""
        self.model_hash, self._finished_at, self.is_resumed = model_hash, real, is_resumed

    def hello(self, hello: Hello, real: float) -> Reply:
        """The answer to a Hello after the end."""
        if hello.role == "learner":
            was_expected = self.confirmations.is_expected(hello.who)
            self.confirmations.expect([hello.who])
            if self.confirmations.is_expected(hello.who) and not was_expected:
                self._actions.event("joined_after_end", learner=hello.name)
            self.confirmations.record_request(hello.who, real)
        return Reply("finished") if self.buffers.settled else Reply("wait", "the final buffers are being received")

    def goodbye(self, goodbye: Goodbye, now: float, *, known: bool) -> bool:
        """A learner leaves; returns whether it holds the final model. known: it was a member or said Hello."""
        self.confirmations.record_goodbye(goodbye.who, goodbye.reason, goodbye.model_hash, self.model_hash)
        confirms = goodbye.reason == "finished" and goodbye.model_hash == self.model_hash
        if self.model_hash and confirms and known:
            self.buffers.offer(goodbye.who, goodbye.buffers, now)
        return confirms

    def take_buffers(self, message: Buffers, model: GlobalModel, now: float) -> None:
        """Take one chunk of the final buffers. Malformed if it is invalid."""
        if not self.model_hash:
            raise Malformed("early", "buffers are accepted once the run is finished")
        received = self.buffers.add_chunk(message, model.plan, self._epoch, now)
        if received is not None:
            self._actions.append(StoreBuffers(model.plan, received, model.static))

    def buffers_stored(self, stored: StoredBuffers, model: GlobalModel, now: float) -> None:
        """The result of a StoreBuffers. Malformed if they are invalid: another learner is then asked for its own."""
        learner = stored.received.last.name
        self.buffers.record_check(stored.received, stored.refused, now)
        if stored.refused is not None:
            raise stored.refused
        model.replace_static(learner, stored.moved, stored.static)
        if stored.error:
            sentence = (
                f"the buffers of {learner} could not be stored ({stored.error}); model.safetensors still gets them, "
                "but a restarted syncer would not have them"
            )
            self._actions.warn("buffers_not_saved", learner=learner, error=stored.error, sentence=sentence)
        names = [model.plan.layout.static[index].name for index in stored.moved]
        self._actions.event("buffers_taken", learner=learner, tensors=len(names), first=", ".join(names[:3]))

    def is_complete(self, live: Iterable[Who], now: float, real: float) -> bool:
        """Whether everyone has what they need, or the wait for it has timed out."""
        self.confirmations.expect(live)
        config, linger = self._config, LINGER_SECONDS
        if self.serves_until_stopped:
            return False
        if self.is_resumed:
            linger = RETURN_SECONDS if math.isinf(self.requested_at) else RETURN_LINGER_SECONDS
        quiet = real - self._finished_at >= linger and now - self.requested_at >= linger
        settled = not self.confirmations.pending and self.buffers.settled
        return (quiet and settled) or self.confirmations.timed_out(
            self._finished_at, real, wait_seconds=config.drain_seconds, most_seconds=config.drain_most_seconds
        )


class Confirmations:
    """Learners that were live when the last calls of the run began, or joined later. A silent one stays in the list
    until its Goodbye: it may be frozen, or disconnected together with the broker.
    """

    def __init__(self) -> None:
        self.requested_at = -math.inf
        """When one of them last sent a Hello or a Fetch, on the real clock."""
        self._expected: dict[str, tuple[int, str]] = {}
        """Name -> incarnation, and why it left without the final model; '' while it may still confirm."""

    @property
    def pending(self) -> bool:
        """A learner may still confirm; one that left without the final model will not."""
        return any(not departed for _, departed in self._expected.values())

    @property
    def missing(self) -> dict[str, str]:
        """Names that have not confirmed, sorted, and why: the reason in their Goodbye, or SILENT."""
        return {name: departed or SILENT for name, (_, departed) in sorted(self._expected.items())}

    def expect(self, learners: Iterable[Who]) -> None:
        """Wait for these learners; each replaces an earlier incarnation of its name."""
        for name, incarnation in learners:
            has_room = name in self._expected or len(self._expected) < MAX_EXPECTED
            if has_room and not self.is_expected((name, incarnation)):
                self._expected[name] = (incarnation, "")

    def record_goodbye(self, who: Who, reason: str, model_hash: str, final_hash: str) -> None:
        """A Goodbye arrived. It confirms if the expected incarnation finished with the final model; `final_hash` is ''
        before there is one.
        """
        if not self.is_expected(who):
            return
        if reason == "finished" and final_hash and model_hash == final_hash:
            del self._expected[who[0]]
        else:
            self._expected[who[0]] = (who[1], OTHER_MODEL if reason == "finished" else reason)

    def record_request(self, who: Who, now: float) -> None:
        """A Hello or Fetch arrived: a learner that still fetches the final model is not silent."""
        if self.is_expected(who):
            self._expected[who[0]] = (who[1], "")
            self.requested_at = now

    def timed_out(self, finished_at: float, now: float, *, wait_seconds: float, most_seconds: float) -> bool:
        """Whether to stop waiting: no request came for `wait_seconds`, or `most_seconds` have passed since the finish,
        whatever was requested.
        """
        return now - max(finished_at, self.requested_at) >= wait_seconds or now - finished_at >= most_seconds

    def is_expected(self, who: Who) -> bool:
        return who[0] in self._expected and self._expected[who[0]][0] == who[1]


def describe_missing(missing: Mapping[str, str]) -> str:
    """The first few learners that have not confirmed, with reasons, and the number of others."""
    return first_names([f"{name} ({reason})" for name, reason in missing.items()])
