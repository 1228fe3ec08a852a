"""Learner membership: states, last reports and lifetime counters.

No I/O: the caller passes the time, in seconds on the syncer's steady clock.

    hello -> (wait | refused | joined) -> live <-> stalled (alive, but no steps)
    3 missed heartbeats -> lost, and live again at its next report
    goodbye -> left
    restart of the syncer -> lost, and live again at its next hello
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import reduce
from operator import attrgetter
from statistics import median_high, median_low
from typing import Any, Literal, NamedTuple

from ...common.config import HEARTBEAT_SECONDS, SILENT_HEARTBEATS
from ...common.hardware import Hardware
from ...common.net.messages import Delta, LearnerHeartbeat, Who
from ...common.numerics import weighted_quantile
from ...common.run.metrics import FORGOTTEN
from ...common.schema import MAX_COUNT, Record
from .estimates import SavedUplink, StepRate, Uplink

SUMMED = (
    "local_steps",
    "inner_seconds",
    "session_seconds",
    "since_first_step_seconds",
    "bytes_up",
    "bytes_down",
    "gaps",
)
"""The cumulative counters of a LearnerHeartbeat that are summed across a learner's restarts."""
Sums = dict[str, Any]


@dataclass
class LifetimeCounters:
    """Sums each learner's heartbeat counters, such as its steps, across its restarts (incarnations).

    Memory is O(names). The fields are stored.
    """

    forgotten: int = 0
    """The number of learners whose counters are summed under the key FORGOTTEN."""
    ended: dict[str, dict[str, int | float]] = field(default_factory=dict)
    """The sums over each learner's earlier processes."""
    latest: dict[str, dict[str, int | float]] = field(default_factory=dict)
    """The counters of each learner's latest process."""
    incarnations: dict[str, int] = field(default_factory=dict)

    def report(self, heartbeat: LearnerHeartbeat) -> None:
        """Record a heartbeat's counters. A new incarnation implies that the previous one has exited."""
        before = self.latest.get(heartbeat.name, _NOTHING)
        row = {name: getattr(heartbeat, name) for name in SUMMED}
        has_restarted = self.incarnations.get(heartbeat.name) not in (None, heartbeat.incarnation)
        if has_restarted:
            self.ended[heartbeat.name] = self.of(heartbeat.name)
        else:
            row["local_steps"] = max(row["local_steps"], before["local_steps"])
        self.latest[heartbeat.name] = row
        self.incarnations[heartbeat.name] = heartbeat.incarnation

    def reached(self, who: Who, local_steps: int) -> None:
        """Record the step count stated by a delta, which may exceed the learner's last report."""
        name, incarnation = who
        if self.incarnations.get(name) == incarnation:
            row = self.latest[name]
            row["local_steps"] = max(row["local_steps"], local_steps)

    def forget(self, name: str) -> None:
        """Remove the counters of `name`, but keep them in the run's totals under the key FORGOTTEN."""
        self.ended[FORGOTTEN] = _added(self.of(FORGOTTEN), self.of(name))
        self.forgotten += 1
        self.ended.pop(name, None)
        self.latest.pop(name, None)
        self.incarnations.pop(name, None)

    def of(self, name: str) -> Sums:
        """Return the counters of `name`, summed over all of its incarnations."""
        return _added(self.ended.get(name, _NOTHING), self.latest.get(name, _NOTHING))

    def total(self) -> Sums:
        """Return the counters summed over all learners."""
        return reduce(_added, map(self.of, {*self.ended, *self.latest}), _NOTHING)


_NOTHING: Sums = dict.fromkeys(SUMMED, 0)


def _added(one: Sums, other: Sums) -> Sums:
    # The sums that an earlier version has stored may lack a counter.
    return {name: one.get(name, 0) + other.get(name, 0) for name in SUMMED}


State = Literal["live", "stalled", "lost", "left", "gone"]
SILENCE_SECONDS = SILENT_HEARTBEATS * HEARTBEAT_SECONDS
STALL_FACTOR = 10
"""A learner is stalled after this many of its usual step times without a step, but not before SILENCE_SECONDS."""
PACE_FACTOR = 2
SLACK_STEPS = 2
"""A delta's token count is plausible if, since its last heartbeat, the learner would have had to work at most
PACE_FACTOR times as fast as it reported, plus SLACK_STEPS steps.
"""
MAX_WEIGHT = 16
"""Limit of a learner's weight in timing decisions, as a multiple of the median weight."""
STEP_SECONDS_FLOOR = 1e-6
UNCONFIRMED_STEP_SECONDS = 1e-3
MAX_RTT_SECONDS = 30.0
"""Guards against false timings. Every step time is raised to STEP_SECONDS_FLOOR, and one that step counts have not
confirmed yet to as much as UNCONFIRMED_STEP_SECONDS. Round trips above MAX_RTT_SECONDS are ignored.
"""
MAX_WAITING = 256
"""Maximum number of processes that are tracked while they wait to join."""
SHARED_SITE = ""
PRIVATE_SITE = "private/"
HASH_SITE = "hash/"
"""The forms of `Member.site`, a dataset's ID: SHARED_SITE, PRIVATE_SITE + learner name, or HASH_SITE + data hash."""


RESET_AFTER = 3
"""After this many deltas in a row are rejected for their content, their learner must download the model again."""
RESET_SECONDS = 5.0
"""Minimum interval between two orders to the same learner to reset, that is, to download the model again."""
CONTENT_REASONS = frozenset({"nonfinite", "scale", "code", "size", "stale"})
"""Rejection reasons that concern a delta's content. A late or duplicate delta is not the learner's fault."""


class Process(NamedTuple):
    """The host, device and process ID of a learner. Used only for status reporting."""

    host: str = ""
    device: str = ""
    pid: int = 0
    hardware: Hardware = Hardware()


@dataclass
class Member:
    """The syncer's record of one learner process: its state, latest heartbeat, speed, link and dataset."""

    name: str
    incarnation: int
    joined_at: float
    heard_at: float
    state: State = "live"
    process: Process = Process()
    site: str = SHARED_SITE
    """Identifies the learner's dataset. Learners of the same site draw from the same data."""
    dataset_size: int = 0
    epochs_per_step: float = 0.0
    """The fraction of its dataset that the learner covers in one step, from the arguments of join(); 0 if unknown."""
    heartbeat: LearnerHeartbeat | None = None
    """The learner's latest heartbeat; None before the first."""
    heard_step: int | None = None
    """The run's global step when the learner's latest heartbeat arrived."""
    refusal: str = ""
    """Why the learner must leave although it was admitted; otherwise empty."""
    rejected: int = 0
    rejected_in_a_row: int = 0
    reset_at: float = float("-inf")
    """When the syncer last ordered this learner to reset, that is, to download the model again."""
    link: Uplink = field(default_factory=Uplink, compare=False)
    step_rate: StepRate = field(default_factory=StepRate, compare=False)
    credible_step_seconds: float = 0.0
    """The learner's reported step time, or the measured one if its step counter contradicts the report."""
    best_pacer_at: float = float("-inf")
    """When this learner was last the best candidate for pacer, the learner whose steps count as global steps."""
    is_excluded: bool = False
    """Whether the learner's work is discarded because its loss is far too high (protocol/exclusion.py)."""
    leaving: bool = False
    """Whether the learner has stopped training and is uploading its last deltas."""
    is_restored: bool = False
    """Whether the learner is known only from the previous syncer's state, and has not sent a Hello since."""

    @property
    def who(self) -> Who:
        return self.name, self.incarnation

    # --- its last heartbeat, with defaults for the time before the first one -----------------------------------------
    @property
    def step_seconds(self) -> float:
        """The moving average of the learner's inner step time; 0 until it has timed a step after joining."""
        return self.heartbeat.step_seconds if self.heartbeat else 0.0

    @property
    def local_steps(self) -> int:
        return self.heartbeat.local_steps if self.heartbeat else 0

    @property
    def full_steps(self) -> float:
        """The learner's work in steps of its script's whole batch, which are fewer if it divides that batch."""
        return self.local_steps * self.heartbeat.mean_batch_share if self.heartbeat else 0.0

    @property
    def tokens(self) -> int:
        return self.heartbeat.tokens if self.heartbeat else 0

    @property
    def batch_share(self) -> float:
        return self.heartbeat.batch_share if self.heartbeat else 1.0

    @property
    def loss(self) -> float | None:
        return self.heartbeat.loss if self.heartbeat else None

    @property
    def claimed_step(self) -> int:
        """The global step that the learner's latest heartbeat claims to have reached."""
        return self.heartbeat.t if self.heartbeat else 0

    @property
    def download_seconds(self) -> float:
        """The time that the learner needs to download one update of every fragment; 0 until measured."""
        return self.heartbeat.download_seconds if self.heartbeat else 0.0

    @property
    def remaining(self) -> tuple[int, ...] | None:
        """The fragments on which an idle learner still has unmerged work; None while the learner trains."""
        return self.heartbeat.remaining if self.heartbeat else None

    # --- its state ---------------------------------------------------------------------------------------------------
    @property
    def is_present(self) -> bool:
        """Whether the learner's heartbeats are arriving, even if it is stalled."""
        return self.state in ("live", "stalled")

    @property
    def is_idle(self) -> bool:
        """Whether the learner has stopped training and waits for the final model. It still sends requested deltas."""
        return self.remaining is not None

    @property
    def is_training(self) -> bool:
        """Whether the learner is present and not idle, leaving or excluded. It may be stalled or still starting."""
        has_stopped = self.is_idle or self.leaving
        return self.is_present and not (has_stopped or self.is_excluded)

    @property
    def is_out_of_data(self) -> bool:
        """Whether the learner is idle, and would stay idle even if the run assigned more rows to it."""
        return self.is_idle and not (self.heartbeat and self.heartbeat.awaits_rows)

    @property
    def wants_rows(self) -> bool:
        """Whether the learner can train on more dataset rows, and so should get a lease (division.py)."""
        return self.is_present and not (self.is_out_of_data or self.leaving or self.is_excluded)

    @property
    def has_begun(self) -> bool:
        """Whether the learner is past its startup: it has reported a step time, or has already stopped training."""
        return self.step_seconds > 0 or self.is_idle

    @property
    def is_awaited(self) -> bool:
        """Whether rounds wait for this learner's deltas."""
        if self.leaving:
            return False  # it sends its last deltas without a request
        if self.is_excluded:
            return False
        if not self.has_begun:
            return False  # without its step time, a round could not know how long to wait
        return self.state == "live"

    def is_done_with(self, fragment: int) -> bool:
        """Whether the learner has nothing more to send for this fragment: it is idle, with no unmerged work on it."""
        return self.remaining is not None and fragment not in self.remaining

    def is_gone(self, now: float) -> bool:
        """Whether the learner has left or stopped sending heartbeats, so that another process may take its name."""
        return self.state in ("left", "lost") or now - self.heard_at >= SILENCE_SECONDS

    # --- checks of what it sends -------------------------------------------------------------------------------------

    def reject(self, kind: str, reason: str) -> bool:
        """Count a rejected message. Return True if too many invalid deltas in a row call for a learner reset."""
        self.rejected += 1
        is_faulty = kind == Delta.KIND and reason in CONTENT_REASONS
        if not is_faulty:
            return False
        self.rejected_in_a_row += 1
        return self.rejected_in_a_row >= RESET_AFTER

    def order_reset(self, now: float) -> bool:
        """Record a reset of this learner and return True, unless the previous one was less than RESET_SECONDS ago."""
        if now - self.reset_at < RESET_SECONDS:
            return False
        self.rejected_in_a_row = 0
        self.reset_at = now
        return True

    @property
    def credible_tokens(self) -> int:
        """The highest token count that the learner can plausibly reach before it reports again or times out.

        Example: it has reported 100 steps of 0.5 s and 1,000 tokens each. At twice that pace, it takes 12 more steps in
        the 3 s until it times out. With 2 steps of slack, the bound is 114,000 tokens.
        """
        if not self.local_steps:
            return 0
        more = PACE_FACTOR * SILENCE_SECONDS / self.step_seconds if self.step_seconds > 0 else 0
        steps = SLACK_STEPS + min(more, MAX_COUNT)  # a tiny step time would give an infinite number of steps
        return self.tokens + math.ceil(steps * self.tokens / self.full_steps)


def compute_weights(members: Sequence[Member]) -> list[float]:
    """Return each member's tokens per second, capped at MAX_WEIGHT times the median."""
    rates = []
    for member in members:
        claimed = member.credible_step_seconds
        counted = max(claimed, member.step_rate.sustained_seconds)
        batch = max(1, member.tokens) / (member.full_steps or 1) * member.batch_share
        rates.append(batch / counted * claimed / counted)  # overstating its speed must lose weight, not gain it
    median = median_low(rates) if rates else 0.0
    return [min(rate, MAX_WEIGHT * median) for rate in rates]


def prefer(members: list[Member], is_preferred: Callable[[Member], bool]) -> list[Member]:
    """Return the preferred members, or all of them if none is preferred."""
    return [member for member in members if is_preferred(member)] or members


def _is_stalled(heartbeat: LearnerHeartbeat) -> bool:
    """Whether a learner's next step is long overdue."""
    if heartbeat.remaining is not None:
        return False  # it is idle, so no step is expected
    if not heartbeat.step_seconds:
        return False  # loading data or compiling may take any time
    return heartbeat.last_step_age_seconds > max(STALL_FACTOR * heartbeat.step_seconds, SILENCE_SECONDS)


class SavedMember(Record, frozen=True, kw_only=True):
    who: Who
    has_left: bool = False
    link: SavedUplink = SavedUplink()


@dataclass
class Membership:
    """The run's learners by name, and the new processes that are waiting for a name to become free."""

    by_name: dict[str, Member] = field(default_factory=dict)
    counters: LifetimeCounters = field(default_factory=LifetimeCounters)
    most_live: int = 0
    """The largest number of members that were live at once, and so could be lost at once."""
    _waiting: dict[str, tuple[int, float]] = field(default_factory=dict)

    def get(self, who: Who) -> Member | None:
        """Return the member with this name and incarnation, or None."""
        member = self.by_name.get(who[0])
        return member if member is not None and member.incarnation == who[1] else None

    def current(self, who: Who) -> Member | None:
        """Return the member `who`, or None if it is unknown or has left. A lost member counts, since it may return."""
        member = self.get(who)
        return None if member is None or member.state == "left" else member

    def live(self) -> list[Member]:
        """Return the members with a recent heartbeat, including stalled ones, sorted by name."""
        return sorted((member for member in self.by_name.values() if member.is_present), key=attrgetter("name"))

    def staying(self) -> list[Member]:
        """Return the live members that are neither leaving nor excluded, sorted by name."""
        return [member for member in self.live() if not (member.leaving or member.is_excluded)]

    def training(self) -> list[Member]:
        """Return the live members that are not leaving, idle or excluded, sorted by name."""
        return [member for member in self.live() if member.is_training]

    def excluded(self) -> list[str]:
        """Return the sorted names of the members whose work does not count."""
        return sorted(name for name, member in self.by_name.items() if member.is_excluded)

    def awaited(self) -> list[Member]:
        """Return the members that rounds wait for, sorted by name."""
        return [member for member in self.live() if member.is_awaited]

    def admit(self, name: str, incarnation: int, now: float) -> Literal["welcome", "wait", "refused"]:
        """Decide whether this incarnation may use `name`, which becomes free after 3 missed heartbeats.

        Example: a second process named "a" sends its first Hello at 10 s. If the first one was last heard at 9 s, the
        name is free at 12 s. If the first one is still heard at 13 s, the second is refused. An earlier heartbeat
        proves nothing, because it may be a delayed one from a dead process.
        """
        holder = self._other_holder(name, incarnation, now)
        if holder is None:
            self._waiting.pop(name, None)
            return "welcome"
        if len(self._waiting) > MAX_WAITING:
            self._waiting.clear()  # invented names must not exhaust the memory
        waiting, since = self._waiting.get(name, (incarnation, now))
        if waiting != incarnation:
            since = now
        self._waiting[name] = (incarnation, since)
        if holder.leaving:
            return "wait"  # the name is free once its last deltas are uploaded
        return "refused" if holder.heard_at - since >= SILENCE_SECONDS else "wait"

    def _other_holder(self, name: str, incarnation: int, now: float) -> Member | None:
        """Return the other process that is still using `name`, if there is one."""
        holder = self.by_name.get(name)
        if holder is None or holder.is_gone(now):
            return None
        if holder.incarnation == incarnation:
            return None  # a member repeats its Hello until the Welcome arrives
        return holder

    def join(self, name: str, incarnation: int, now: float) -> Member:
        """Add a member or return the existing one, replacing any other incarnation of the name."""
        member = self.get((name, incarnation))
        if member is None:
            member = self.by_name[name] = Member(name, incarnation, joined_at=now, heard_at=now)
            return member
        member.heard_at = now
        member.state = "live"
        if member.is_restored:
            member.joined_at = now
            member.is_restored = False
        return member

    def heartbeat(self, heartbeat: LearnerHeartbeat, now: float) -> Member | None:
        """Record a heartbeat and return its sender, or None for a non-member. A lost member becomes live again."""
        member = self.current(heartbeat.who)
        if member is None:
            return None
        if heartbeat.tokens < member.tokens or heartbeat.local_steps < member.local_steps:
            return member  # counters never decrease, so a newer heartbeat has overtaken this one
        was_idle = member.is_idle
        member.heartbeat = heartbeat
        member.heard_at = now
        member.state = "stalled" if _is_stalled(heartbeat) else "live"
        member.leaving |= heartbeat.leaving
        self.counters.report(heartbeat)

        # Counting starts after the first timed step, because the one before it may include compilation.
        if heartbeat.step_seconds:
            member.step_rate.record(heartbeat.local_steps, now)
        # An idle learner keeps its last step time. Otherwise its constant step counter would make it look slow.
        stays_idle = was_idle and member.is_idle
        if not stays_idle:
            credible = member.step_rate.credible(heartbeat.step_seconds, now)
            member.credible_step_seconds = max(STEP_SECONDS_FLOOR, credible)
        if heartbeat.echo is not None and 0 <= now - heartbeat.echo <= MAX_RTT_SECONDS:
            member.link.record_rtt(now - heartbeat.echo, now)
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
        live = self.live()
        self.most_live = max(self.most_live, len(live))
        gone = [m for m in live if now - m.heard_at >= SILENCE_SECONDS]
        for member in gone:
            member.state = "lost"
        return gone

    def forget(self, name: str) -> None:
        """Remove a former member. Its counters remain in the run's totals."""
        del self.by_name[name]
        self.counters.forget(name)

    def to_records(self) -> tuple[SavedMember, ...]:
        members = self.by_name.values()
        return tuple(SavedMember(who=m.who, has_left=m.state == "left", link=m.link.to_record()) for m in members)

    def restore(self, saved: Sequence[SavedMember], now: float) -> None:
        self.most_live = len(saved)  # any of them may have been live
        for each in saved:
            state: State = "left" if each.has_left else "lost"
            member = Member(*each.who, joined_at=now, heard_at=now, state=state, is_restored=True)
            member.link.restore(each.link)
            self.by_name[member.name] = member

    def typical_step_seconds(self) -> float:
        """Return the median step time of the awaited members, weighted by token rate; 0 while there are none."""
        members = self.awaited()
        if not members:
            return 0.0
        members = prefer(members, lambda member: not member.is_idle)
        # A step time that no step counter has confirmed may be forged, so it counts only if there is no other. Even
        # then it has a lower bound, so that one tiny value cannot race the clock to the end of the run.
        members = prefer(members, lambda member: member.step_rate.is_measured)
        median = median_high(member.credible_step_seconds for member in members)
        floor = min(median / MAX_WEIGHT, UNCONFIRMED_STEP_SECONDS)
        steps = (max(m.credible_step_seconds, 0.0 if m.step_rate.is_measured else floor) for m in members)
        return weighted_quantile(zip(steps, compute_weights(members), strict=True), 0.5)

    def slowest_step_seconds(self, *, within: float) -> float:
        """Return the longest step time of any awaited member, ignoring those over `within` times the typical one."""
        limit = within * self.typical_step_seconds()
        return max((m.step_seconds for m in self.awaited() if m.step_seconds <= limit), default=0.0)
