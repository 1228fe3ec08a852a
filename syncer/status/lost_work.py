"""Detects learners whose work is mostly discarded, and explains why. No decision depends on it."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass

from ...common.net.capacity import LOW_MERGED_SHARE, downlink_advice, mbit, sync_every_for_uplink
from ...common.net.messages import Who
from ..rounds.ledger import TokenAccount
from ..rounds.membership import Member
from ..rounds.rounds import Rounds
from ..rounds.types import ClosedRound

WINDOW_CYCLES, WINDOW_SECONDS = 3, 15.0
"""The merged share is measured over at least this many cycles and seconds."""
WARN_EARLY_BELOW = 0.1
"""One cycle is enough to report a share below this."""
MIN_EARLY_LOSS = 0.25
"""Such an early report also requires that this fraction of the window's work is lost, and not merely pending."""
CHECKS_PER_CYCLE = 4
AFTERMATH_CYCLES = 2
"""The work that a fault has cost is counted as lost within this many cycles after it."""
_LEAVES = "it exits before its work is merged; stop it with SIGTERM and enough notice, or use a smaller --sync-every"
_LATE = "its deltas are late or invalid; see the syncer's `rejected` events, and check its uplink, load and pauses"


@dataclass
class _Window:
    """A name's counters at the start of a measurement, which may span several incarnations."""

    at: float
    slot: int
    account: TokenAccount
    steps: int
    who: Who
    measured: Member
    """The newest incarnation whose link has been measured."""


@dataclass
class _Losses:
    """How far the lost tokens of one name have been attributed."""

    who: Who | None
    attributed: int
    seen: int
    seen_at: float
    cause: str = "late"
    until_slot: float = 0.0
    """The slot up to which `cause` also explains new losses."""
    missed: float = 0.0
    """Tokens that were in no merge of their fragment, and are not attributed yet."""
    outage_until_slot: float = -1.0
    """The slot up to which an outage of the hub explains new losses, instead of `cause`."""
    is_paused: bool = False
    """The previous syncer was stopped on request, and this one has not heard from the learner yet."""


class LostTokenCauses:
    """Attributes each increase of a learner's lost tokens to its state at that time."""

    def __init__(self) -> None:
        self._names: dict[str, _Losses] = {}
        self._outage_at = -math.inf

    def resume(self, rounds: Rounds, now: float, *, was_stopped: bool) -> None:
        """Continue after a previous syncer. If it was stopped, only learners that kept training had an outage."""
        self._outage_at = now
        for name, tokens in rounds.accounts.ledger.lost_by_name().items():
            member = rounds.members.by_name.get(name)
            losses = self._names[name] = _Losses(member.who if member else None, tokens, tokens, now)
            if was_stopped:
                losses.cause, losses.is_paused = "left", True
            else:
                losses.outage_until_slot = _end_of_aftermath(rounds)

    def note_departure(self, rounds: Rounds, name: str) -> None:
        """Remember that a learner said goodbye, since it may rejoin before the next `update`."""
        if (losses := self._names.get(name)) is not None:
            losses.cause, losses.until_slot = "left", _end_of_aftermath(rounds)

    def before_merge(self, rounds: Rounds, closed: ClosedRound) -> None:
        """Note the work that misses this merge. What its contributors lose is overwritten at adoption instead."""
        contributors, fragment = {answer.who for answer in closed.answers}, closed.call.fragment
        weight = rounds.sizes[fragment] / sum(rounds.sizes)
        for name, losses in self._names.items():
            member = rounds.members.by_name.get(name)
            if member is not None and member.who not in contributors and rounds.accounts.ledger.reported(member.who):
                losses.missed += weight * rounds.accounts.ledger.pending(member.who, fragment)

    def update(self, rounds: Rounds, known: dict[str, int], now: float, *, is_outage: bool) -> dict[str, int]:
        """Return `known`, the lost tokens by cause, with the newest ones added."""
        lost, totals = rounds.accounts.ledger.lost_by_name(), dict(known)
        until_slot = _end_of_aftermath(rounds)
        if is_outage:
            self._outage_at = now
        self._names = {name: self._names.get(name) or _Losses(None, 0, 0, now) for name in lost}
        for name, losses in self._names.items():
            member = rounds.members.by_name.get(name)
            fault = _fault(member, losses)
            self._track_outage(member, losses, fault, until_slot, is_outage=is_outage)
            if fault:
                losses.cause, losses.until_slot = fault, until_slot
            elif member is not None and member.heard_at <= losses.seen_at:
                continue  # it may have died, which takes a few seconds to detect
            elif rounds.clock.slot > losses.until_slot:
                losses.cause = "late"
            cause = "outage" if rounds.clock.slot <= losses.outage_until_slot else losses.cause
            settled = lost[name] if fault else min(losses.seen, lost[name])
            increase = settled - losses.attributed
            explained = min(increase, math.ceil(losses.missed)) if cause == "late" else increase
            totals[cause] = max(0, totals.get(cause, 0) + explained)
            totals["overwritten"] = totals.get("overwritten", 0) + increase - explained
            losses.missed = max(0.0, losses.missed - max(0, explained))
            losses.who = member.who if member else None
            losses.attributed, losses.seen, losses.seen_at = settled, lost[name], now
        return totals

    def _track_outage(
        self, member: Member | None, losses: _Losses, fault: str, until_slot: float, *, is_outage: bool
    ) -> None:
        is_back = member is not None and not member.is_restored
        if losses.is_paused:
            losses.is_paused = not is_back
            if member and is_back and member.who == losses.who:  # it kept training without the syncer
                losses.outage_until_slot = until_slot
        elif is_outage:
            losses.outage_until_slot = until_slot
        elif member and is_back and member.heard_at > self._outage_at and fault in ("down", "left"):
            losses.outage_until_slot = -1.0  # it has reached the hub since the outage, so this is a separate fault


def _end_of_aftermath(rounds: Rounds) -> int:
    return rounds.clock.slot + AFTERMATH_CYCLES * rounds.clock.schedule.P


def _fault(member: Member | None, losses: _Losses) -> str:
    if member is None or member.state == "left" or member.leaving or losses.is_paused:
        return "left"
    if member.state != "live":
        return "down"
    if losses.who not in (None, member.who):
        return "left" if losses.cause == "left" else "down"
    return "rejected" if member.rejected_in_a_row or member.reset_at > losses.seen_at else ""


class LostWorkMonitor:
    """Tracks each learner's recent merged share."""

    def __init__(self) -> None:
        self.warnings: dict[str, str] = {}
        """Cause and remedy for each name that lost most of its work in its last window."""
        self._windows: dict[str, _Window] = {}
        self._warned: set[Who] = set()
        self._restarted: set[str] = set()
        """Names that were restarted in their last window."""
        self._next_slot = 1.0

    def skip_outage(self, rounds: Rounds) -> None:
        """Measure again after an outage of the hub, since what is lost in it says nothing about any learner's link."""
        self._windows = {}
        self._next_slot = _end_of_aftermath(rounds)

    def update(self, rounds: Rounds, now: float) -> Iterator[tuple[Who, str]]:
        """Close the windows that are over, and yield the warnings that are new to their learners."""
        if not rounds.is_running or rounds.clock.slot < self._next_slot or not rounds.step_seconds:
            return
        self._next_slot = rounds.clock.slot + rounds.clock.schedule.P / CHECKS_PER_CYCLE
        members = rounds.members.by_name
        self._windows = {name: window for name, window in self._windows.items() if name in members}
        self.warnings = {name: warning for name, warning in self.warnings.items() if name in members}
        self._restarted &= members.keys()
        self._warned &= {members[name].who for name in self.warnings}
        for name, member in members.items():
            warning = self._check(rounds, member, now)
            if warning:
                self.warnings[name] = warning
                if member.who not in self._warned:
                    self._warned.add(member.who)
                    yield member.who, warning
            elif warning is not None:
                self.warnings.pop(name, None)

    def _check(self, rounds: Rounds, member: Member, now: float) -> str | None:
        """Return the warning for a window that closes now ('' if none is needed), or None if it stays open."""
        name = member.name
        account, steps = rounds.accounts.ledger.account(name), rounds.members.counters.of(name)["local_steps"]
        fresh = _Window(now, rounds.clock.slot, account, steps, member.who, member)
        window = self._windows.setdefault(name, fresh)
        if account.reported == window.account.reported:  # a window begins when the learner works
            self._windows[name] = fresh
            return "" if member.state in ("left", "lost") else None
        if member.link.seconds_per_parameter or not window.measured.link.seconds_per_parameter:
            window.measured = member
        merged, lost = account.merged - window.account.merged, account.lost - window.account.lost
        share = merged / (merged + lost) if lost > 0 else 1.0
        is_clear = share < WARN_EARLY_BELOW and lost >= MIN_EARLY_LOSS * (account.reported - window.account.reported)
        cycles = 1 if is_clear else WINDOW_CYCLES
        if now - window.at < WINDOW_SECONDS or rounds.clock.slot - window.slot < cycles * rounds.clock.schedule.P:
            return None
        self._windows[name] = fresh
        has_left = member.who != window.who or member.state in ("left", "lost")
        has_restarted, had_restarted = member.who != window.who, name in self._restarted
        self._restarted = self._restarted | {name} if has_restarted else self._restarted - {name}
        # A single crash or pause loses up to a cycle of work, which needs no advice.
        is_brief = (has_left or member.state != "live") and steps - window.steps < rounds.settings.sync_every
        if share >= LOW_MERGED_SHARE or is_brief or (has_restarted and not had_restarted):
            return ""
        cause = _downlink_cause(rounds, member) or _cause_and_remedy(rounds, window.measured, has_left=has_left)
        return f"only {share:.0%} of the recent work of {name} was merged: {cause}"


def _downlink_cause(rounds: Rounds, member: Member) -> str:
    rate, needed = member.heartbeat.downlink if member.heartbeat else (0, 0)
    if not rate:
        return ""
    if rate < needed:
        return downlink_advice(rate, needed, rounds.settings.sync_every)
    return (
        f"updates are queued in front of its downlink, which delivers {mbit(rate):g} Mbit/s; "
        "if it does not catch up, use a faster link or a larger --sync-every"
    )


def _cause_and_remedy(rounds: Rounds, member: Member, *, has_left: bool) -> str:
    link, step, H = member.link, rounds.step_seconds, rounds.settings.sync_every
    upload = link.upload_seconds(sum(rounds.sizes)) / step
    enough = sync_every_for_uplink(upload, (link.transit_seconds(max(rounds.sizes)) + member.step_seconds) / step)
    remedy = f"start the run with --sync-every {enough} or more"
    if not rounds.settings.max_lead:
        return "lead times are disabled, so late deltas are rejected; start the run with the default --max-lead"
    if enough <= H:
        return _LEAVES if has_left else _LATE
    causes = {
        member.step_seconds: f"each of its steps takes {member.step_seconds / step:.1f} global steps; "
        "reduce its batch size",
        link.rtt_seconds: f"its round trip takes {link.rtt_seconds / step:.0f} steps; use a closer broker",
        link.jitter_seconds: f"its uplink delays some deltas by {link.jitter_seconds / step:.0f} steps; "
        "use a steadier link",
    }
    if upload > H or link.upload_seconds(max(rounds.sizes)) > max(causes):
        return f"its uplink needs {upload:.0f} steps to carry the model once; use a faster link, or {remedy}"
    return f"{causes[max(causes)]}, or {remedy}"
