"""How a run counts its global steps, and the decision that all learners are out of data.

A global step is one optimizer step of the *pacer*, a learner of typical speed. Counting is exact for any step time and
any pause, which a clock is not. Rounds are still scheduled by time. A run whose learners share a job has no pacer,
because it counts the work of all learners instead (division.py).
"""

from __future__ import annotations

from dataclasses import dataclass

from .membership import Member, Membership

PACER_TOLERANCE = 1.5
PACER_SECONDS = 3.0
"""The learner whose steps count as global steps (the pacer) is replaced once another's step time has been closer to the
typical one, by a factor of PACER_TOLERANCE, for PACER_SECONDS. A pause inflates step times briefly, and each handover
can miscount a step or two.
"""
ABSENT_LEARNER_SECONDS = 300.0
"""A run that is out of data waits this long for an absent learner that still had some, in case it was preempted."""
REJOIN_SECONDS = 30.0
"""How long after a syncer restart learners with data may take to reconnect, before the run counts as out of data."""


@dataclass
class Pacing:
    """Selects the pacer, the learner whose steps count as global steps, and converts its steps to global ones."""

    initial_learners: int = 0
    """The number of learners at the start of the run; 0 until then."""
    passes_per_step: float = 0.0
    pacer: Member | None = None

    @property
    def has_lost_pacer(self) -> bool:
        return self.pacer is not None and self.pacer.state in ("left", "lost")

    def start_counting(self, initial_learners: int, passes_per_step: float) -> None:
        self.initial_learners = initial_learners
        self.passes_per_step = passes_per_step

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
        if member.claimed_step > run_steps:
            return 0  # no learner counts beyond the last step
        ahead = local_steps - member.local_steps
        # Only the heartbeat itself is exact enough to end the run.
        last_step = run_steps - 1 if ahead else run_steps
        return min(member.claimed_step + ahead, last_step)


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

    best = min(candidates, key=deviation)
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
    return all(now - member.heard_at >= ABSENT_LEARNER_SECONDS for member in with_data)
