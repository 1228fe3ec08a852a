"""End of a run: waits until every learner holds the final model, and one of them has delivered its buffers. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterable

from ..common.config import SyncerConfig
from ..common.errors import Malformed
from ..common.wire import Buffers, Goodbye, Hello, Who
from .actions import Actions, StoreBuffers, StoredBuffers
from .admission import Reply
from .final_buffers import FinalBuffers
from .final_confirmations import Confirmations
from .global_model import GlobalModel

LINGER_SECONDS = 2.0
"""After the end, the time without a request before the syncer ends."""
RETURN_SECONDS, RETURN_LINGER_SECONDS = 30.0, 10.0
"""The same for a syncer restarted on a finished run, whose learners may be starting: the wait for the first request,
and for each further one."""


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
        self.requested_at = -math.inf
        """Time of the last Hello or Fetch of any process, on the steady clock: without a broker there are none."""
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
            self.confirmations.expect([hello.who])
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
        if self.is_resumed:
            linger = RETURN_SECONDS if math.isinf(self.requested_at) else RETURN_LINGER_SECONDS
        quiet = real - self._finished_at >= linger and now - self.requested_at >= linger
        settled = not self.confirmations.pending and self.buffers.settled
        return (quiet and settled) or self.confirmations.timed_out(
            self._finished_at, real, wait_seconds=config.drain_seconds, most_seconds=config.drain_most_seconds
        )
