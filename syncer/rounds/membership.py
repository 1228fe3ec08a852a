"""Learner membership: states, last reports and lifetime counters.

No I/O: the caller passes the time, in seconds on the syncer's steady clock.

    hello -> (wait | refused | joined) -> live <-> stalled (alive, but no steps)
    3 missed heartbeats -> lost, and live again at its next report
    goodbye -> left
    restart of the syncer -> lost, and live again at its next hello
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import reduce
from operator import attrgetter
from statistics import median_high, median_low
from typing import Any, Literal, NamedTuple

from ...common.config import HEARTBEAT_SECONDS, SILENT_HEARTBEATS
from ...common.net.messages import MAX_COUNT, Delta, LearnerHeartbeat, Who
from ...common.numerics import weighted_quantile
from .estimates import StepRate, Uplink
from .ledger import FORGOTTEN

SUMMED = (
    "local_steps",
    "inner_seconds",
    "session_seconds",
    "since_first_step_seconds",
    "bytes_up",
    "bytes_down",
    "gaps",
)
"""Counters of a LearnerHeartbeat, cumulative since its sender's start."""
Sums = dict[str, Any]


@dataclass
class LifetimeCounters:
    """Counters per name across all incarnations: the sum for past ones, plus the current one's last report.

    Memory is O(names).
    """

    _ended: dict[str, Sums] = field(default_factory=dict)
    _present: dict[str, tuple[int, Sums]] = field(default_factory=dict)

    def report(self, heartbeat: LearnerHeartbeat) -> None:
        """Record a report. A new incarnation implies that the previous one has exited."""
        incarnation, before = self._present.get(heartbeat.name, (heartbeat.incarnation, _NOTHING))
        row = {name: getattr(heartbeat, name) for name in SUMMED}
        if incarnation != heartbeat.incarnation:
            self._ended[heartbeat.name] = _added(self._ended.get(heartbeat.name, _NOTHING), before)
        else:
            row["local_steps"] = max(row["local_steps"], before["local_steps"])
        self._present[heartbeat.name] = (heartbeat.incarnation, row)

    def reached(self, who: Who, local_steps: int) -> None:
        """Record the step count stated by a delta, which may exceed the learner's last report."""
        incarnation, row = self._present.get(who[0], (None, _NOTHING))
        if incarnation == who[1]:
            row["local_steps"] = max(row["local_steps"], local_steps)

    def forget(self, name: str) -> None:
        """Add the counters of `name` to those of FORGOTTEN, and remove them."""
        self._ended[FORGOTTEN] = _added(self.of(FORGOTTEN), self.of(name))
        self._ended.pop(name, None)
        self._present.pop(name, None)

    def of(self, name: str) -> Sums:
        """The sum over all incarnations of `name`."""
        return _added(self._ended.get(name, _NOTHING), self._present.get(name, (0, _NOTHING))[1])

    def total(self) -> Sums:
        """The sum over all learners."""
        return reduce(_added, map(self.of, {*self._ended, *self._present}), _NOTHING)

    def to_json(self) -> dict[str, Any]:
        return {"ended": self._ended, "present": {name: list(present) for name, present in self._present.items()}}

    def load_json(self, rows: dict[str, Any]) -> None:
        self._ended = {name: dict(row) for name, row in rows["ended"].items()}
        self._present = {name: (incarnation, dict(row)) for name, (incarnation, row) in rows["present"].items()}


_NOTHING: Sums = dict.fromkeys(SUMMED, 0)


def _added(one: Sums, other: Sums) -> Sums:
    return {name: one[name] + other[name] for name in SUMMED}


State = Literal["live", "stalled", "lost", "left", "gone"]
SILENCE_SECONDS = SILENT_HEARTBEATS * HEARTBEAT_SECONDS
STALL_FACTOR = 10
"""A learner is stalled after this many of its usual step times without a step, but not before SILENCE_SECONDS."""
PACE_FACTOR, SPARE_STEPS = 2, 2
"""Since its last report, a learner may plausibly have worked at this multiple of its pace, plus this many steps."""
MAX_WEIGHT = 16
"""In the run's clock, a learner counts for at most this many median learners."""
STEP_SECONDS_FLOOR, UNCONFIRMED_STEP_SECONDS, MAX_RTT_SECONDS = 1e-6, 1e-3, 30.0
"""Bounds on plausible reported values."""
REMEMBERED = 256
"""Maximum number of names that left or were lost and are still listed; the oldest are forgotten first."""
SHARED_SITE, PRIVATE_SITE = "", "private/"
"""A learner's site is the shared one, this prefix followed by its name, or the hash of its dataset."""


RESET_AFTER = 3
"""Consecutive deltas rejected for their content after which a learner is reset from keyframes."""
RESET_SECONDS = 5.0
"""Minimum interval between resets of one learner."""
CONTENT_REASONS = frozenset({"nonfinite", "scale", "code", "size", "stale"})
"""Rejection reasons that concern a delta's content. A late or duplicate delta is not the learner's fault."""


class Process(NamedTuple):
    """Where a learner runs. It is only displayed."""

    host: str = ""
    device: str = ""
    pid: int = 0


@dataclass
class Member:
    """One learner as the syncer sees it."""

    name: str
    incarnation: int
    joined_at: float
    heard_at: float
    state: State = "live"
    process: Process = Process()
    site: str = SHARED_SITE
    """Identifies its dataset. Learners of the same site draw from the same data."""
    dataset_size: int = 0
    """As passed to join(); 0 if unknown."""
    heartbeat: LearnerHeartbeat | None = None
    """Its last heartbeat."""
    heard_step: int | None = None
    """Global step at its last report."""
    rejected: int = 0
    rejected_in_a_row: int = 0
    reset_at: float = float("-inf")
    """Time of its last reset."""
    link: Uplink = field(default_factory=Uplink, compare=False)
    step_rate: StepRate = field(default_factory=StepRate, compare=False)
    credible_step_seconds: float = 0.0
    """Its reported step time, checked against its step counter."""
    best_pacer_at: float = float("-inf")
    """When it was last the best choice of pacer (length.py)."""
    is_too_fast: bool = False
    """Its claims exceed the run's `PaceLimit`, so it has no say in the run's pace."""
    leaving: bool = False
    """It has stopped training and is uploading its last deltas."""
    is_restored: bool = False
    """It is known from the previous syncer only, and has not sent a Hello to this one."""

    @property
    def who(self) -> Who:
        return self.name, self.incarnation

    @property
    def is_idle(self) -> bool:
        """Whether it has stopped training and waits for the final model. It still answers calls."""
        return self.heartbeat is not None and self.heartbeat.remaining is not None

    def is_done_with(self, fragment: int) -> bool:
        """Whether it is idle and has no unmerged work on this fragment."""
        remaining = None if self.heartbeat is None else self.heartbeat.remaining
        return remaining is not None and fragment not in remaining

    def is_gone(self, now: float) -> bool:
        """Whether it has left or fallen silent, so that another process may take its name."""
        return self.state in ("left", "lost") or now - self.heard_at >= SILENCE_SECONDS

    @property
    def is_awaited(self) -> bool:
        """Whether rounds wait for it. Before its first timed step, they could not know for how long."""
        has_begun = self.step_seconds > 0 or self.is_idle
        return self.state == "live" and has_begun and not self.leaving

    def reject(self, kind: str, reason: str) -> bool:
        """Count a rejected message. Returns whether too many answers in a row were rejected for their content."""
        self.rejected += 1
        is_faulty = kind == Delta.KIND and reason in CONTENT_REASONS
        if not is_faulty:
            return False
        self.rejected_in_a_row += 1
        return self.rejected_in_a_row >= RESET_AFTER

    def order_reset(self, now: float) -> bool:
        """Whether to send a reset now: False if the last one was a moment ago."""
        if now - self.reset_at < RESET_SECONDS:
            return False
        self.rejected_in_a_row, self.reset_at = 0, now
        return True

    @property
    def step_seconds(self) -> float:
        """EMA of its inner step time in seconds; 0 until it has timed a step after joining."""
        return self.heartbeat.step_seconds if self.heartbeat else 0.0

    @property
    def tokens(self) -> int:
        return self.heartbeat.tokens if self.heartbeat else 0

    @property
    def credible_tokens(self) -> int:
        """Upper bound on its token counter until it reports again or times out, assuming PACE_FACTOR times its pace."""
        heartbeat = self.heartbeat
        if heartbeat is None or not heartbeat.local_steps:
            return 0
        more = PACE_FACTOR * SILENCE_SECONDS / heartbeat.step_seconds if heartbeat.step_seconds > 0 else 0
        steps = SPARE_STEPS + min(more, MAX_COUNT)  # a tiny step time would give an infinite number of steps
        return heartbeat.tokens + math.ceil(steps * heartbeat.tokens / heartbeat.local_steps)


def compute_weights(members: Sequence[Member]) -> list[float]:
    """Each awaited member's tokens per second, capped at MAX_WEIGHT times the median."""
    rates = []
    for member in members:
        claimed = member.credible_step_seconds
        counted = max(claimed, member.step_rate.sustained_seconds)
        batch = max(1, member.tokens) / max(1, member.heartbeat.local_steps if member.heartbeat else 0)
        rates.append(batch / counted * claimed / counted)  # overstating its speed must lose weight, not gain it
    median = median_low(rates) if rates else 0.0
    return [min(rate, MAX_WEIGHT * median) for rate in rates]


@dataclass
class Membership:
    """All members by name, and the incarnations that are waiting for a name to become free."""

    by_name: dict[str, Member] = field(default_factory=dict)
    counters: LifetimeCounters = field(default_factory=LifetimeCounters)
    _waiting: dict[str, tuple[int, float]] = field(default_factory=dict)

    def get(self, who: Who) -> Member | None:
        """The member of this name and incarnation."""
        member = self.by_name.get(who[0])
        return member if member is not None and member.incarnation == who[1] else None

    def live(self) -> list[Member]:
        """Return the members heard within 3 heartbeat intervals, including stalled ones, sorted by name."""
        return sorted((m for m in self.by_name.values() if m.state in ("live", "stalled")), key=attrgetter("name"))

    def awaited(self) -> list[Member]:
        """Return the members that rounds wait for, sorted by name."""
        return [member for member in self.live() if member.is_awaited]

    def admit(self, name: str, incarnation: int, now: float) -> Literal["welcome", "wait", "refused"]:
        """Decide whether this incarnation may use `name`, which becomes free after 3 missed heartbeats.

        The incarnation is refused only if the holder is still heard 3 heartbeat intervals after the first Hello, since
        earlier messages may be delayed ones from a dead learner. The successor of a leaving holder waits instead.
        """
        holder = self.by_name.get(name)
        if holder is None or holder.incarnation == incarnation or holder.is_gone(now):
            self._waiting.pop(name, None)
            return "welcome"
        if len(self._waiting) > REMEMBERED:
            self._waiting.clear()
        waiting, since = self._waiting.get(name, (incarnation, now))
        if waiting != incarnation:
            since = now
        self._waiting[name] = (incarnation, since)
        is_holder_staying = holder.heard_at - since >= SILENCE_SECONDS and not holder.leaving
        return "refused" if is_holder_staying else "wait"

    def join(self, name: str, incarnation: int, now: float) -> Member:
        """Add a member or return the existing one, replacing any other incarnation of the name."""
        member = self.by_name.get(name)
        if member is not None and member.incarnation == incarnation:
            member.heard_at, member.state = now, "live"
            if member.is_restored:
                member.joined_at, member.is_restored = now, False
        else:
            member = self.by_name[name] = Member(name, incarnation, joined_at=now, heard_at=now)
        return member

    def heartbeat(self, heartbeat: LearnerHeartbeat, now: float) -> Member | None:
        """Record a report and return its sender, or None for a non-member. A lost member becomes live again."""
        member = self.get(heartbeat.who)
        if member is None or member.state == "left":
            return None
        last, was_idle = member.heartbeat or heartbeat, member.is_idle
        if heartbeat.tokens < last.tokens or heartbeat.local_steps < last.local_steps:
            return member  # counters never decrease, so a newer heartbeat has overtaken this one
        member.heartbeat, member.heard_at = heartbeat, now
        member.leaving |= heartbeat.leaving
        self.counters.report(heartbeat)
        ema = heartbeat.step_seconds
        if ema:  # the first step may include compilation
            member.step_rate.record(heartbeat.local_steps, now)
        if not (member.is_idle and was_idle):  # waiting is not slowness
            member.credible_step_seconds = max(STEP_SECONDS_FLOOR, member.step_rate.credible(ema, now))
        if heartbeat.echo is not None and 0 <= now - heartbeat.echo <= MAX_RTT_SECONDS:
            member.link.record_rtt(now - heartbeat.echo)
        is_training = ema > 0 and not member.is_idle
        is_step_overdue = heartbeat.last_step_age_seconds > max(STALL_FACTOR * ema, SILENCE_SECONDS)
        member.state = "stalled" if is_training and is_step_overdue else "live"
        return member

    def leave(self, who: Who, local_steps: int = 0, tokens: int = 0) -> None:
        """Mark a member as left and record its final counters."""
        member = self.get(who)
        if member is not None:
            member.state = "left"
            if member.heartbeat is not None and local_steps > member.heartbeat.local_steps:
                member.heartbeat = replace(member.heartbeat, local_steps=local_steps, tokens=tokens)
                self.counters.report(member.heartbeat)

    def silent(self, now: float) -> list[Member]:
        """Mark silent members as lost, and return the newly lost ones."""
        gone = [m for m in self.live() if now - m.heard_at >= SILENCE_SECONDS]
        for member in gone:
            member.state = "lost"
        return gone

    def forget_oldest(self) -> list[Member]:
        """Remove and return the oldest former members in excess of REMEMBERED."""
        ended = sorted((m for m in self.by_name.values() if m.state in ("left", "lost")), key=lambda m: m.heard_at)
        removed = ended[: max(0, len(ended) - REMEMBERED)]
        for member in removed:
            del self.by_name[member.name]
        return removed

    def to_json(self) -> list[Any]:
        return [[*m.who, m.state == "left", m.link.to_json()] for m in self.by_name.values()]

    def load_json(self, rows: list[Any], now: float) -> None:
        for name, incarnation, has_left, link in rows:
            self.by_name[name] = Member(name, incarnation, now, now, "left" if has_left else "lost", is_restored=True)
            self.by_name[name].link.load_json(link)

    def typical_step_seconds(self) -> float:
        """Median step time of the awaited members, weighted by token rate; 0 while there are none."""
        members = [m for m in self.awaited() if not m.is_too_fast]
        members = [m for m in members if not m.is_idle] or members
        # A step time that no counter has confirmed counts only at the start, and can speed up the clock only so far.
        members = [m for m in members if m.step_rate.is_measured] or members
        floor = min(
            median_high([m.credible_step_seconds for m in members] or [0.0]) / MAX_WEIGHT, UNCONFIRMED_STEP_SECONDS
        )
        steps = (max(m.credible_step_seconds, 0.0 if m.step_rate.is_measured else floor) for m in members)
        return weighted_quantile(zip(steps, compute_weights(members), strict=True), 0.5)

    def slowest_step_seconds(self, *, within: float) -> float:
        """The largest step EMA among awaited members, of those at most `within` times the typical one."""
        limit = within * self.typical_step_seconds()
        return max((m.step_seconds for m in self.awaited() if m.step_seconds <= limit), default=0.0)
