"""How a run counts its global steps, and the decision that all learners are out of data.

A global step is one optimizer step of the *pacer*, a learner of typical speed. Counting is exact for any step time and
any pause, which a clock is not. Rounds are still scheduled by time. A run of epochs over shared data has no pacer,
because it counts the rows of all learners instead (shared_epochs.py).
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

from ...common.config import HEARTBEAT_SECONDS
from .membership import Member, Membership

PACER_TOLERANCE, PACER_SECONDS = 1.5, 3.0
"""The learner whose steps count as global steps (the pacer) is replaced once another's step time has been closer to the
typical one, by a factor of PACER_TOLERANCE, for PACER_SECONDS. A pause inflates step times briefly, and each handover
can miscount a step or two.
"""
RETURN_SECONDS = 300.0
"""A run that is out of data waits this long for an absent learner that still had some, in case it was preempted."""
REJOIN_SECONDS = 30.0
"""How long after a syncer restart learners with data may take to reconnect, before the run counts as out of data."""
MAX_SPEEDUP, SPARE_STEPS = 32, 2
"""In a run with keys, the global step advances at most MAX_SPEEDUP times as fast as the oldest training learner (the
senior), plus SPARE_STEPS per heartbeat. This limits the effect of false step counts."""
UNTIMED_STEP_SECONDS = 1.0
"""The step time assumed for a learner that has not timed a step yet, because it is loading data or compiling."""


class PaceLimit:
    """Prevents the holder of one learner key from ending a run early by reporting false step counts.

    A key can use any number of names and claim any number of tokens, so it can win every vote. It cannot forge
    seniority. The *senior* is the learner that joined first among those that are training. A learner that claims to be
    more than MAX_SPEEDUP times as fast is marked `is_too_fast`: its deltas are merged, but it does not set the pace.

    Example: the senior takes 2 steps per heartbeat, and reports at global step 100. Until its next report, no other
    learner can move the global step past 100 + 32 * 2 + 2 = 166.
    """

    def __init__(self) -> None:
        self.senior: Member | None = None
        self._senior_steps = 0
        self._max_step = math.inf
        """The highest global step that a learner may claim. Only a report from the oldest learner raises it."""

    def allows(self, member: Member, step: int) -> bool:
        """Whether `member` can plausibly have reached global step `step`."""
        if member is self.senior:
            return True  # the limit is derived from its own reports
        return not member.is_too_fast and step <= self._max_step

    def check(self, members: Membership, member: Member, t: int, returning: Collection[str]) -> None:
        """Check the latest report of `member` against the pace limit at global step `t`, and set its `is_too_fast`.

        `returning` names the learners that have not reconnected to a restarted syncer yet. They keep their seniority.
        """
        by_seniority = members.by_name.values()  # in the order of their first joins
        senior = next((each for each in by_seniority if each.is_training or each.name in returning), None)
        if senior is None:  # nobody is training, so there is no pace to compare with
            self.senior, self._max_step, member.is_too_fast = None, math.inf, False
        elif senior.name in returning:  # hold the global step until the senior is back
            self.senior, self._max_step = None, t
        elif member is senior:
            self._raise_limit(senior, t)
            member.is_too_fast = False
        else:
            if self._max_step == math.inf:  # the senior has not reported yet
                self._max_step = t + SPARE_STEPS
            member.is_too_fast = self._is_too_fast(member, senior)

    def _raise_limit(self, senior: Member, t: int) -> None:
        """Set the highest global step that others may claim until the oldest learner, `senior`, reports again."""
        # After an outage, one report covers many steps, and the others have trained for as long. A new senior has no
        # earlier report to compare with, but it has added its steps to the last global step that it knew.
        taken = senior.local_steps - self._senior_steps if senior is self.senior else senior.claimed_step - t
        expected = HEARTBEAT_SECONDS / (senior.step_seconds or UNTIMED_STEP_SECONDS)
        # The limit is never lowered, because the others may return from an outage later than the senior.
        granted = self._max_step if math.isfinite(self._max_step) else t
        self._max_step = max(granted, t + MAX_SPEEDUP * max(taken, expected) + SPARE_STEPS)
        self.senior, self._senior_steps = senior, senior.local_steps

    def _is_too_fast(self, member: Member, senior: Member) -> bool:
        if member.claimed_step > self._max_step:
            return True
        if not member.step_seconds:
            return False  # it has not claimed any speed yet
        return MAX_SPEEDUP * member.credible_step_seconds < senior.step_seconds


@dataclass
class Pacing:
    """Selects the pacer, the learner whose steps count as global steps, and converts its steps to global ones."""

    starters: int = 0
    """The number of learners at the start of the run; 0 until then."""
    passes_per_step: float = 0.0
    pacer: Member | None = None
    limit: PaceLimit | None = None

    @property
    def has_lost_pacer(self) -> bool:
        return self.pacer is not None and self.pacer.state in ("left", "lost")

    def start_counting(self, starters: int, passes_per_step: float, *, limits_pace: bool) -> None:
        self.starters, self.passes_per_step = starters, passes_per_step
        self.limit = PaceLimit() if limits_pace else None

    def choose(self, members: Membership, quorum: int, now: float, *, is_recovering: bool) -> None:
        """Choose the learner whose steps count as global steps (the pacer).

        The old one is kept while a restarted syncer waits for its learners (`is_recovering`).
        """
        may_return = self.pacer is not None and self.pacer is members.current(self.pacer.who)
        if is_recovering and may_return:
            return  # the old pacer has counted the steps during the outage
        self.pacer = _choose_pacer(members, self.pacer, quorum, now)

    def step_reached(self, member: Member, local_steps: int, run_steps: int) -> int:
        """Return the global step that follows from `member` having taken `local_steps`, or 0 if they do not count.

        Example: the pacer's last heartbeat reported global step 50 at its local step 20. Its delta that ends at local
        step 23 then advances the run to global step 53.
        """
        if member is not self.pacer:
            return 0
        if member.heartbeat is None:
            return 0  # only a heartbeat relates its local steps to global steps
        ahead = local_steps - member.local_steps
        # Only the heartbeat itself is exact enough to end the run.
        last_step = run_steps - 1 if ahead else run_steps
        step = min(member.claimed_step + ahead, last_step)
        is_plausible = self.limit is None or self.limit.allows(member, step)
        return step if is_plausible else 0

    def to_json(self) -> list[Any]:
        return [self.starters, self.passes_per_step, self.limit is not None, self.pacer.name if self.pacer else None]

    def load_json(self, row: list[Any], members: Membership) -> None:
        starters, passes_per_step, limits_pace, pacer = row
        self.start_counting(starters, passes_per_step, limits_pace=limits_pace)
        self.pacer = members.by_name.get(pacer)


def _choose_pacer(members: Membership, current: Member | None, quorum: int, now: float) -> Member | None:
    """Return the learner whose steps count as global steps from now on, or None while no steps should count."""
    if len(members.staying()) < quorum:
        return None  # nothing can be merged, so counting would use up the run's steps without training the model
    training = members.training()
    if not training:
        return None
    # Stalled learners, and those without a timed step, are candidates only if there are no others.
    candidates = [member for member in training if member.is_awaited] or training
    typical = members.typical_step_seconds()

    def deviation(member: Member) -> float:
        """Return the factor between a member's step time and the typical one, reduced for `current` to favor it."""
        is_comparable = typical > 0 and member.step_seconds > 0
        ratio = member.credible_step_seconds / typical if is_comparable else 1.0
        discount = PACER_TOLERANCE if member is current else 1.0
        return max(ratio, 1 / ratio) / discount

    best = min(candidates, key=lambda member: (member.is_too_fast, deviation(member)))
    best.best_pacer_at = now
    recently_best = [member for member in candidates if now - member.best_pacer_at < PACER_SECONDS]
    return current if any(member is current for member in recently_best) else best


def is_out_of_data(members: Membership, quorum: int, now: float, *, is_restarted: bool) -> bool:
    """Whether the run should end for lack of data: a quorum has none left, and nobody else trains or may return."""
    joined = [member for member in members.by_name.values() if not (member.is_restored or member.is_excluded)]
    idle = [member for member in joined if member.is_out_of_data]
    if sum(member.is_awaited for member in idle) < quorum:
        return False
    if is_restarted and now - min(member.joined_at for member in joined) < REJOIN_SECONDS:
        return False  # learners that still have data may not have reconnected yet
    with_data = [member for member in joined if not member.is_out_of_data]
    return all(now - member.heard_at >= RETURN_SECONDS for member in with_data)
