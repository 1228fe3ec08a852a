"""The length of a run whose scripts declare one, and the decision that all learners are out of data.

In such a run, a global step is one optimizer step of the *pacer*, a learner of typical speed. Counting is exact for any
step time and any pause, which a clock is not. Rounds are still scheduled by time.
"""

from __future__ import annotations

from .membership import Member, Membership

PACER_TOLERANCE, PACER_SECONDS = 1.5, 3.0
"""The pacer is replaced once its step time has differed from the typical one by this factor for this long. A pause
inflates step times briefly, and each handover can miscount a step or two."""
RETURN_SECONDS = 300.0
"""How long learners that are out of data wait for one that still had data: enough to replace a preempted machine."""
REJOIN_SECONDS = 30.0
"""How long they wait for others to reconnect to a restarted syncer."""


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

    best = min(candidates, key=deviation)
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
