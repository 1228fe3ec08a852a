"""Round types: the contributions that an open round collects, and the decisions that `Rounds.tick` returns."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, fields
from typing import Any

from ...common.net.messages import LAST_DELTA, Delta, Who
from .lead_times import RoundPlan
from .membership import Member


@dataclass(frozen=True, kw_only=True)
class Contribution:
    """One learner's decoded delta of one fragment, with the steps and tokens that it covers."""

    who: Who
    fragment: int
    round_id: int
    attempt: int
    base_version: int
    tokens_from: int
    tokens_to: int
    steps_from: int
    steps_to: int
    outer_gradient: Any = None
    """The delta's tensor, as `GlobalModel.decode` returns it; None if only the header is known."""
    norm: float = 0.0
    """L2 norm of the outer gradient, including its weight decay."""
    decay_shares: tuple[float, ...] = ()
    """The weight decay that `outer_gradient` leaves out, as in `Delta`."""

    @classmethod
    def announced(cls, delta: Delta) -> Contribution:
        """Create a contribution from a Delta's header, without its payload."""
        return cls(who=delta.who, **{name: getattr(delta, name) for name in COVERED})

    @property
    def is_last(self) -> bool:
        """Whether this is a last delta, which a leaving learner sends without being asked."""
        return self.attempt == LAST_DELTA

    @property
    def is_empty(self) -> bool:
        return self.tokens <= 0 or self.steps <= 0

    @property
    def tokens(self) -> int:
        return self.tokens_to - self.tokens_from

    @property
    def steps(self) -> int:
        return self.steps_to - self.steps_from


COVERED = tuple(f.name for f in fields(Contribution) if f.name not in ("who", "outer_gradient", "norm", "decay_shares"))
"""Fields that a contribution shares with the Delta it came in, and with its row in a tape."""


@dataclass
class OpenRound:
    """One open round: the request for a fragment's deltas, its timing, and the deltas received so far."""

    round_id: int
    t: int
    fragment: int
    version: int
    begins_at: float
    """When the round begins, that is, asks the fastest learners for their deltas. Slower ones are asked earlier."""
    plan: RoundPlan
    deferred: dict[Who, float] = field(default_factory=dict)
    """When each learner that has not been asked for its delta yet will be; infinity if the round skips it."""
    attempt: int = 1
    attempt_at: float = 0.0
    patience: float = 1.0
    """The timeout of this delta request, as a multiple of the usual one. Retries double it, for slow links."""
    answers: dict[Who, Contribution] = field(default_factory=dict)
    quorum_at: float | None = None
    closes_at: float | None = None
    drains: bool = False
    """Whether this is the fragment's last round, at the end of the run."""
    follows_outage: bool = False
    """Whether this is the fragment's first round after an outage, which waits longer because more work is at stake."""
    failures: int = 0
    """How many times this round's merge has produced non-finite values."""
    merge: ClosedRound | None = None
    """The deltas that are being merged; None while the round still accepts more."""

    @property
    def due_at(self) -> float:
        """When the deltas of all awaited learners are expected to have arrived."""
        return self.begins_at + self.plan.response

    def release(self, now: float) -> bool:
        """Remove the learners that are now due to be asked for deltas from `deferred`. True if there were any."""
        before = len(self.deferred)
        self.deferred = {who: at for who, at in self.deferred.items() if at > now}
        return len(self.deferred) < before

    def retry_at(self, usual_seconds: float) -> float:
        """Return the time at which the round requests its deltas again if it still lacks a quorum."""
        # In a last round, the farthest learner may be the only one with work left: its steps during the previous merge.
        response = self.plan.horizon if self.drains else self.plan.response
        return self.attempt_at + max(self.patience * usual_seconds, 2 * response)

    def attempt_again(self, now: float, patience: float) -> Requested:
        """Retry the round: drop the deltas received so far, and return the decision to ask all learners again."""
        self.attempt += 1
        self.attempt_at = now
        self.patience = patience
        self.answers = {}
        self.deferred = {}
        self.plan = RoundPlan()
        self.quorum_at = self.closes_at = self.merge = None
        return Requested(self)

    def close(self, deltas: Iterable[Contribution], unreported: Iterable[Contribution] = ()) -> ClosedRound:
        """Close the round and return it for merging. The deltas are sorted, so their arrival order has no effect."""
        self.merge = ClosedRound(self, tuple(sorted(deltas, key=lambda delta: delta.who)), tuple(unreported))
        return self.merge


@dataclass(frozen=True)
class Requested:
    """The decision to broadcast a delta request, because it is new, is retried, or now addresses more learners."""

    round: OpenRound


@dataclass(frozen=True)
class ClosedRound:
    """The decision to merge a round's answers, sorted by sender. The caller then reports merged() or failed().

    The `unreported` answers are excluded, because they claim more work than their learners' reports allow.
    """

    round: OpenRound
    answers: tuple[Contribution, ...]
    unreported: tuple[Contribution, ...]

    @property
    def contributors(self) -> tuple[tuple[str, int, int, int], ...]:
        """(name, incarnation, steps_to, tokens_to) of each merged delta: its sender, and where its work ends."""
        return tuple((*a.who, a.steps_to, a.tokens_to) for a in self.answers)


@dataclass(frozen=True)
class Abandoned:
    """A round at the end of a run, or before a stop, ended without a merge. The fragment keeps its version."""

    round: OpenRound
    is_unmet: bool
    """True if the round missed its quorum; False if the learners had no work left to send."""


@dataclass(frozen=True)
class Lost:
    """The decision that a member is lost, because it has missed 3 heartbeats."""

    member: Member


@dataclass(frozen=True)
class Drained:
    """The decision that merging is over, because every fragment has had its last round."""


Decision = Requested | ClosedRound | Abandoned | Lost | Drained
