"""The length of a run whose scripts declare one, and the decision that all learners are out of data.

In such a run, a global step is one optimizer step of the *pacer*, a learner of typical speed. Counting is exact for any
step time and any pause, which a clock is not. Rounds are still scheduled by time.
"""

from __future__ import annotations

import math
from collections.abc import Collection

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
    return member.state in ("live", "stalled") and not (member.is_idle or member.leaving)


def choose_pacer(members: Membership, current: Member | None, quorum: int, now: float) -> Member | None:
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
    is_able = any(member is current for member in candidates)
    return current if current is not None and is_able and now - current.best_pacer_at < PACER_SECONDS else best


def is_out_of_data(members: Membership, quorum: int, now: float, *, is_restarted: bool) -> bool:
    """Whether a quorum of learners has no data left, and no other learner is training or likely to return."""
    everyone = [member for member in members.by_name.values() if not member.is_restored]
    if sum(m.is_idle and m.state == "live" and not m.leaving for m in everyone) < quorum:
        return False
    if is_restarted and now - min(member.joined_at for member in everyone) < REJOIN_SECONDS:
        return False
    return all(member.is_idle or now - member.heard_at >= RETURN_SECONDS for member in everyone)
