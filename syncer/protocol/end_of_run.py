"""End of a run: wait until every learner holds the final model and one has delivered its buffers. No I/O."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

from ...common.config import SyncerConfig
from ...common.errors import Malformed
from ...common.net.messages import Buffers, Goodbye, Hello, Who
from ...common.printable import first_names
from ..model.global_model import GlobalModel
from ..rounds.rounds import Rounds
from .actions import Actions, StoreBuffers, StoredBuffers
from .admission import Reply
from .final_buffers import FinalBuffers

LINGER_SECONDS = 2.0
"""After the run finishes, the syncer exits once no request has arrived for this long."""
RETURN_SECONDS, RETURN_LINGER_SECONDS = 30.0, 10.0
"""How long a syncer restarted on a finished run waits for the first request, and for each later one. Its learners may
still be starting.
"""
MAX_EXPECTED = 1_000
"""Maximum number of names to wait for. It exceeds any real run, and keeps invented names from exhausting memory."""
NOTABLE_SHARE = 0.01
"""Work that misses the last rounds is reported from this share of the run's tokens on."""
SILENT = "no goodbye"
OTHER_MODEL = "different final model"


class EndOfRun:
    """Tracks confirmations of the final model and its buffers, and decides when the syncer may exit."""

    def __init__(self, config: SyncerConfig, epoch: int, actions: Actions) -> None:
        self._config, self._epoch, self._actions = config, epoch, actions
        self.confirmations = Confirmations()
        self.buffers = FinalBuffers()
        self.model_hash = ""
        """Hash of the final model; '' until the run finishes."""
        self.missing_work = ""
        """See `describe_missing_work`."""
        self.is_resumed = False
        """The run was finished before this syncer started."""
        self.serves_until_stopped = False
        self.requested_at = -math.inf
        """Time of the last Hello or Fetch of any process, on the steady clock, which needs a broker."""
        self.evaluating: set[str] = set()
        """Members that may still log an evaluation of the final model."""
        self._finished_at = 0.0

    @property
    def unconfirmed(self) -> dict[str, str]:
        """Name -> reason for each learner that has not confirmed the final model. Empty until the run finishes."""
        return self.confirmations.missing if self.model_hash else {}

    def finish(self, model_hash: str, real: float, *, is_resumed: bool) -> None:
        """Record that the final model is saved."""
        self.model_hash, self._finished_at, self.is_resumed = model_hash, real, is_resumed

    def hello(self, hello: Hello, real: float) -> Reply:
        """Return the reply to a Hello that arrives after the run has finished."""
        if hello.role == "learner":
            was_expected = self.confirmations.is_expected(hello.who)
            self.confirmations.expect([hello.who])
            if self.confirmations.is_expected(hello.who) and not was_expected:
                self._actions.event("joined_after_end", learner=hello.name)
            self.confirmations.record_request(hello.who, real)
        return Reply("finished") if self.buffers.settled else Reply("wait", "the final buffers are being received")

    def goodbye(self, goodbye: Goodbye, now: float, *, known: bool) -> bool:
        """Handle a Goodbye and return whether it confirms the final model. `known`: a member, or has sent a Hello."""
        self.confirmations.record_goodbye(goodbye.who, goodbye.reason, goodbye.model_hash, self.model_hash)
        confirms = goodbye.reason == "finished" and goodbye.model_hash == self.model_hash
        if self.model_hash and confirms and known:
            self.buffers.offer(goodbye.who, goodbye.buffers, now)
        return confirms

    def take_buffers(self, message: Buffers, model: GlobalModel, now: float) -> None:
        """Add one chunk of the final buffers. Raises Malformed if it is invalid."""
        if not self.model_hash:
            raise Malformed("early", "buffers are accepted once the run is finished")
        received = self.buffers.add_chunk(message, model.plan, self._epoch, now)
        if received is not None:
            self._actions.append(StoreBuffers(model.plan, received, model.static))

    def buffers_stored(self, stored: StoredBuffers, model: GlobalModel, now: float) -> None:
        """Handle the result of a StoreBuffers. Raises Malformed for invalid buffers; another learner is then asked."""
        learner = stored.received.last.name
        self.buffers.record_check(stored.received, stored.refused, now)
        if stored.refused is not None:
            raise stored.refused
        model.replace_static(learner, stored.moved, stored.static)
        if stored.error:
            message = (
                f"the buffers of {learner} could not be stored ({stored.error}); model.safetensors still gets them, "
                "but a restarted syncer would not have them"
            )
            self._actions.warn("buffers_not_saved", learner=learner, error=stored.error, message=message)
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
        settled = not (self.confirmations.pending or self.evaluating) and self.buffers.settled
        return (quiet and settled) or self.confirmations.timed_out(
            self._finished_at, real, wait_seconds=config.drain_seconds, most_seconds=config.drain_most_seconds
        )


class Confirmations:
    """The learners expected to confirm the final model: those live when the last rounds began, and later joiners.

    A silent learner stays listed until its Goodbye, since it may be frozen or cut off with the broker.
    """

    def __init__(self) -> None:
        self.requested_at = -math.inf
        """When one of them last sent a Hello or a Fetch, on the real clock."""
        self._expected: dict[str, tuple[int, str]] = {}
        """Name -> incarnation, and why it left without the final model; '' while it may still confirm."""

    @property
    def pending(self) -> bool:
        """Whether any learner may still confirm. One that left without the final model will not."""
        return any(not departed for _, departed in self._expected.values())

    @property
    def missing(self) -> dict[str, str]:
        """Name -> reason for each unconfirmed learner, sorted. The reason comes from its Goodbye, or is SILENT."""
        return {name: departed or SILENT for name, (_, departed) in sorted(self._expected.items())}

    def expect(self, learners: Iterable[Who]) -> None:
        """Wait for these learners; each replaces an earlier incarnation of its name."""
        for name, incarnation in learners:
            has_room = name in self._expected or len(self._expected) < MAX_EXPECTED
            if has_room and not self.is_expected((name, incarnation)):
                self._expected[name] = (incarnation, "")

    def record_goodbye(self, who: Who, reason: str, model_hash: str, final_hash: str) -> None:
        """Record a Goodbye, which confirms if it reports `final_hash` ('' until the run finishes)."""
        if not self.is_expected(who):
            return
        if reason == "finished" and final_hash and model_hash == final_hash:
            del self._expected[who[0]]
        else:
            self._expected[who[0]] = (who[1], OTHER_MODEL if reason == "finished" else reason)

    def record_request(self, who: Who, now: float) -> None:
        """Record a Hello or Fetch, which shows that the learner is still fetching the final model."""
        if self.is_expected(who):
            self._expected[who[0]] = (who[1], "")
            self.requested_at = now

    def timed_out(self, finished_at: float, now: float, *, wait_seconds: float, most_seconds: float) -> bool:
        """Whether to stop waiting: after `wait_seconds` without a request, or `most_seconds` after the finish."""
        return now - max(finished_at, self.requested_at) >= wait_seconds or now - finished_at >= most_seconds

    def is_expected(self, who: Who) -> bool:
        return who[0] in self._expected and self._expected[who[0]][0] == who[1]


def describe_missing(missing: Mapping[str, str]) -> str:
    """List the first few unconfirmed learners with their reasons, and count the rest."""
    return first_names([f"{name} ({reason})" for name, reason in missing.items()])


def describe_missing_work(rounds: Rounds) -> str:
    """After the last rounds, say how much work is not in the final model; '' if that is no more than usual.

    The count is a lower bound, since a learner that was cut off has not reported its latest steps.
    """
    silent, P = rounds.ending.missing(rounds.members), rounds.clock.schedule.P
    tokens = {}
    for member in (*rounds.members.live(), *silent):
        missed = [p for p in range(P) if p in rounds.ending.unmet or member.who not in rounds.accounts.contributors[p]]
        tokens[member.name] = rounds.accounts.ledger.unmerged(member.who, missed)
    total, reported = sum(tokens.values()), rounds.accounts.ledger.total().reported
    parts = []
    if untrained := [p for p, version in enumerate(rounds.accounts.versions) if not version]:
        share = sum(rounds.sizes[p] for p in untrained) / sum(rounds.sizes)
        parts.append(f"{len(untrained)} of {P} fragments ({share:.0%} of the parameters) were never trained")
    elif rounds.ending.unmet and (silent or total):
        parts.append(f"the last round of {len(rounds.ending.unmet)} of {P} fragments did not reach the quorum")
    if total and (parts or total >= NOTABLE_SHARE * reported):
        names = first_names([name for name, count in tokens.items() if count])
        parts.append(f"at least {total:,} tokens of {names} ({total / reported:.1%} of the run's) were not merged")
    if not parts:
        return ""
    cause = f"{first_names([member.name for member in silent])} did not answer in time; " if silent else ""
    remedy = f"to train further, resume the run with --steps above {rounds.settings.steps}"
    return f"the final model lacks work: {', and '.join(parts)}; {cause}{remedy}"
