"""The length of a run whose scripts declare one, and the decision that all learners are out of data.

In such a run, a global step is one optimizer step of the *pacer*, a learner of typical speed. Counting is exact for any
step time and any pause, which a clock is not. Rounds are still scheduled by time.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

from ...common.config import HEARTBEAT_SECONDS
from .membership import Member, Membership

PACER_TOLERANCE, PACER_SECONDS = 1.5, 3.0
"""The pacer is replaced once its step time has differed from the typical one by this factor for this long. A pause
inflates step times briefly, and each handover can miscount a step or two."""
RETURN_SECONDS = 300.0
"""How long learners that are out of data wait for one that still had data: enough to replace a preempted machine."""
REJOIN_SECONDS = 30.0
"""How long they wait for others to reconnect to a restarted syncer."""
MAX_SPEEDUP, SPARE_STEPS = 32, 2
"""With keys, the run counts at most this many steps for each step of its senior learner, plus a few per heartbeat."""
UNTIMED_STEP_SECONDS = 1.0
"""The step time assumed for a senior that is still loading its data or compiling."""


class PaceLimit:
    """Keeps one key from ending a run by claiming steps.

    A key can use any number of names and claim any number of tokens, so it can win every vote. It cannot forge
    seniority. The *senior* is the learner that joined first among those that are training. A learner that claims to be
    more than MAX_SPEEDUP times as fast is marked `is_too_fast`: its deltas are merged, but it does not set the pace.
    """

    def __init__(self) -> None:
        self.senior: Member | None = None
        self._senior_steps = 0
        self._max_step = math.inf
        """Rises only when the senior reports, so that sending more messages gains nothing."""

    def allows(self, member: Member, step: int) -> bool:
        """Whether `member` can plausibly have reached global step `step`."""
        return member is self.senior or (not member.is_too_fast and step <= self._max_step)

    def check(self, members: Membership, member: Member, t: int, returning: Collection[str]) -> None:
        """Take the latest report of `member` at global step `t`, and set its `is_too_fast`.

        `returning` names the learners that a restarted syncer has yet to hear from. They keep their seniority.
        """
        by_seniority = members.by_name.values()  # in the order of their first joins
        senior = next((m for m in by_seniority if _is_training(m) or m.name in returning), None)
        report = member.heartbeat
        if senior is None or report is None:
            self.senior, self._max_step, member.is_too_fast = None, math.inf, False
        elif senior.name in returning:
            self.senior, self._max_step = None, t
        elif member is senior:
            # After an outage, one report covers many steps. Without an earlier report, trust the senior's own estimate.
            taken = report.local_steps - self._senior_steps if senior is self.senior else 0
            reached = t if senior is self.senior else max(t, report.t)
            expected = HEARTBEAT_SECONDS / (senior.step_seconds or UNTIMED_STEP_SECONDS)
            self._max_step = reached + MAX_SPEEDUP * max(taken, expected) + SPARE_STEPS
            self.senior, self._senior_steps, member.is_too_fast = senior, report.local_steps, False
        else:
            if self._max_step == math.inf:  # the senior has not reported yet
                self._max_step = t + SPARE_STEPS
            claims_speed = 0 < MAX_SPEEDUP * member.credible_step_seconds < senior.step_seconds
            member.is_too_fast = (bool(member.step_seconds) and claims_speed) or report.t > self._max_step


def _is_training(member: Member) -> bool:
    has_stopped = member.is_idle or member.leaving
    return member.state in ("live", "stalled") and not has_stopped


@dataclass
class Pacing:
    """Whether a run counts its global steps, and whose steps it counts."""

    starters: int = 0
    """The number of learners at the start of a counted run; 0 if global steps are timed."""
    passes_per_step: float = 0.0
    pacer: Member | None = None
    limit: PaceLimit | None = None

    @property
    def is_counted(self) -> bool:
        return self.starters > 0

    @property
    def has_lost_pacer(self) -> bool:
        return self.pacer is not None and self.pacer.state in ("left", "lost")

    def start_counting(self, starters: int, passes_per_step: float, *, limits_pace: bool) -> None:
        self.starters, self.passes_per_step = starters, passes_per_step
        self.limit = PaceLimit() if limits_pace else None

    def choose(self, members: Membership, quorum: int, now: float, *, is_recovering: bool) -> None:
        """Choose the pacer. A restarted syncer keeps the old one while it waits, since it has counted the outage."""
        may_return = self.pacer is not None and self.pacer is members.get(self.pacer.who) and self.pacer.state != "left"
        if self.is_counted and not (is_recovering and may_return):
            self.pacer = _choose_pacer(members, self.pacer, quorum, now)

    def step_reached(self, member: Member, local_steps: int, run_steps: int) -> int:
        """Return the global step that `member` proves by having taken `local_steps`, or 0 if it proves none."""
        if member is not self.pacer or member.heartbeat is None:
            return 0
        # A delta may be ahead of the last heartbeat. Only the heartbeat itself is exact enough to end the run.
        ahead = local_steps - member.heartbeat.local_steps
        step = min(member.heartbeat.t + ahead, run_steps - 1 if ahead else run_steps)
        return step if self.limit is None or self.limit.allows(member, step) else 0

    def to_json(self) -> list[Any]:
        return [self.starters, self.passes_per_step, self.limit is not None, self.pacer.name if self.pacer else None]

    def load_json(self, row: list[Any], members: Membership) -> None:
        starters, passes_per_step, limits_pace, pacer = row
        self.start_counting(starters, passes_per_step, limits_pace=limits_pace)
        self.pacer = members.by_name.get(pacer)


def _choose_pacer(members: Membership, current: Member | None, quorum: int, now: float) -> Member | None:
    """Return the learner whose steps count from now on, or None while no work can be merged."""
    present = [member for member in members.live() if not member.leaving]
    training = [member for member in present if not member.is_idle]
    if len(present) < quorum or not training:
        return None
    candidates = [member for member in members.awaited() if not member.is_idle] or training
    typical = members.typical_step_seconds()

    def deviation(member: Member) -> float:
        ratio = member.credible_step_seconds / typical if typical and member.step_seconds else 1.0
        return max(ratio, 1 / ratio) / (PACER_TOLERANCE if member is current else 1.0)

    best = min(candidates, key=lambda member: (member.is_too_fast, deviation(member)))
    best.best_pacer_at = now
    for member in candidates:
        if member is current and now - member.best_pacer_at < PACER_SECONDS:
            return member
    return best


def is_out_of_data(members: Membership, quorum: int, now: float, *, is_restarted: bool) -> bool:
    """Whether a quorum of learners has no data left, and no other learner is training or likely to return."""
    everyone = [member for member in members.by_name.values() if not member.is_restored]
    staying = [member for member in everyone if member.state == "live" and not member.leaving]
    if sum(member.is_idle for member in staying) < quorum:
        return False
    if is_restarted and now - min(member.joined_at for member in everyone) < REJOIN_SECONDS:
        return False
    return all(member.is_idle or now - member.heard_at >= RETURN_SECONDS for member in everyone)
