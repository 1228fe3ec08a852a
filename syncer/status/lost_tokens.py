"""Attributes lost tokens to their causes. No decision depends on it."""

from __future__ import annotations

import math
from dataclasses import dataclass

from ...common.net.messages import Who
from ..rounds.membership import Member
from ..rounds.rounds import Rounds
from ..rounds.types import ClosedRound

AFTERMATH_CYCLES = 2
"""Tokens that are lost within this many sync intervals after a fault are attributed to that fault."""


@dataclass
class _Losses:
    """Tracks how many of one learner's lost tokens have been attributed to a cause, and the current cause."""

    who: Who | None
    attributed: int
    seen: int
    seen_at: float
    cause: str = "late"
    until_round: float = 0.0
    """The round number up to which newly lost tokens are still attributed to `cause`."""
    missed: float = 0.0
    """Tokens that missed a merge of their fragment, and have not been attributed to a cause yet."""
    outage_until_round: float = -1.0
    """The round number up to which newly lost tokens are attributed to an outage of the hub, instead of `cause`."""
    is_paused: bool = False
    """Whether the previous syncer was stopped on request, and the learner has not rejoined since."""


class LostTokenCauses:
    """Attributes each increase of a learner's lost tokens to its state at that time."""

    def __init__(self) -> None:
        self._names: dict[str, _Losses] = {}
        self._outage_at = -math.inf

    def resume(self, rounds: Rounds, now: float, *, was_stopped: bool) -> None:
        """Start from the restored ledger, and attribute the next lost tokens to the previous syncer's stop or crash."""
        self._outage_at = now
        for name, tokens in rounds.accounts.ledger.lost_by_name().items():
            member = rounds.members.by_name.get(name)
            losses = self._names[name] = _Losses(member.who if member else None, tokens, tokens, now)
            if was_stopped:
                losses.cause = "left"
                losses.is_paused = True
            else:
                losses.outage_until_round = _end_of_aftermath(rounds)

    def note_departure(self, rounds: Rounds, name: str) -> None:
        """Attribute a leaving learner's next lost tokens to its departure, even if it rejoins before `update`."""
        if (losses := self._names.get(name)) is not None:
            losses.cause = "left"
            losses.until_round = _end_of_aftermath(rounds)

    def before_merge(self, rounds: Rounds, closed: ClosedRound) -> None:
        """Record the pending tokens of the learners that missed this round, to count them as late, not overwritten."""
        contributors = {answer.who for answer in closed.answers}
        fragment = closed.round.fragment
        weight = rounds.sizes[fragment] / sum(rounds.sizes)
        for name, losses in self._names.items():
            member = rounds.members.by_name.get(name)
            if member is not None and member.who not in contributors and rounds.accounts.ledger.reported(member.who):
                losses.missed += weight * rounds.accounts.ledger.pending(member.who, fragment)

    def update(self, rounds: Rounds, known: dict[str, int], now: float, *, is_outage: bool) -> dict[str, int]:
        """Return `known`, the lost tokens by cause, with the newest ones added."""
        lost = rounds.accounts.ledger.lost_by_name()
        totals = dict(known)
        until_round = _end_of_aftermath(rounds)
        if is_outage:
            self._outage_at = now
        self._names = {name: self._names.get(name) or _Losses(None, 0, 0, now) for name in lost}
        for name, losses in self._names.items():
            member = rounds.members.by_name.get(name)
            fault = _fault(member, losses)
            self._track_outage(member, losses, fault, until_round, is_outage=is_outage)
            if fault:
                losses.cause = fault
                losses.until_round = until_round
            elif member is not None and member.heard_at <= losses.seen_at:
                continue  # it may have died, which takes a few seconds to detect
            elif rounds.clock.round_id > losses.until_round:
                losses.cause = "late"
            cause = "outage" if rounds.clock.round_id <= losses.outage_until_round else losses.cause
            settled = lost[name] if fault else min(losses.seen, lost[name])
            increase = settled - losses.attributed
            # A rebase keeps the steps during a merge, unless the learner has missed that merge.
            may_be_overwritten = cause == "late" and not rounds.settings.rebases
            explained = min(increase, math.ceil(losses.missed)) if may_be_overwritten else increase
            totals[cause] = max(0, totals.get(cause, 0) + explained)
            totals["overwritten"] = totals.get("overwritten", 0) + increase - explained
            losses.missed = max(0.0, losses.missed - max(0, explained))
            losses.who = member.who if member else None
            losses.attributed = settled
            losses.seen = lost[name]
            losses.seen_at = now
        return totals

    def _track_outage(
        self, member: Member | None, losses: _Losses, fault: str, until_round: float, *, is_outage: bool
    ) -> None:
        is_back = member is not None and not member.is_restored
        if losses.is_paused:
            losses.is_paused = not is_back
            if member and is_back and member.who == losses.who:  # it kept training without the syncer
                losses.outage_until_round = until_round
        elif is_outage:
            losses.outage_until_round = until_round
        elif member and is_back and member.heard_at > self._outage_at and fault in ("down", "left"):
            losses.outage_until_round = -1.0  # it has reached the hub since the outage, so this is a separate fault


def _end_of_aftermath(rounds: Rounds) -> int:
    return rounds.clock.round_id + AFTERMATH_CYCLES * rounds.clock.schedule.P


def _fault(member: Member | None, losses: _Losses) -> str:
    if member is None or member.state == "left" or member.leaving or losses.is_paused:
        return "left"
    if member.state != "live":
        return "down"
    if losses.who not in (None, member.who):
        return "left" if losses.cause == "left" else "down"
    was_reset = member.reset_at > losses.seen_at
    return "rejected" if member.is_excluded or member.rejected_in_a_row or was_reset else ""
