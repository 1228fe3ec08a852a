"""Lead times: when to call each learner so that the deltas of a round arrive together.

A learner's response time is its transit time (round trip and upload) plus one step, the longest wait for a boundary.
A round begins when the quickest learner is called. Every other learner is called earlier, by the difference in response
times. This is an addition to arXiv 2604.21428, whose learners are all within the grace window.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

from ...common.config import RunSettings
from ...common.net.capacity import UTILIZATION
from ...common.net.messages import Who
from ...common.numerics import weighted_quantile
from .membership import Member, compute_weights

STEP_MARGIN = 1.05
"""Allows for the variation of step times."""
RESOLUTION_STEPS = 0.5
"""Leads are multiples of this, so that similar learners share one call message."""
PACE_SHARE = 0.3
"""Rounds keep their pace as long as this share of the compute can keep up. At 1/2, either of two equal learners could
slow the run without limit; at any other simple fraction, step noise would decide.
"""
MIN_LAST_WAIT_SECONDS = 2.0
"""Lower bound of the wait in the last rounds, for runs whose cycles are shorter than the scheduling noise."""
MISSED_CALLS = 5
"""After a learner has missed this many calls in a row, only one round in this many waits for it."""
_GOLDEN_RATIO = (math.sqrt(5) - 1) / 2


@dataclass
class RoundPlan:
    """The timing of one round, in seconds."""

    transit: float = 0.0
    response: float = 0.0
    """Deltas are expected between `transit` and `response` after the round begins."""
    leads: dict[Who, float] = field(default_factory=dict)
    horizon: float = 0.0
    """The most extra time that any learner needs beyond `transit`. The next round opens this long before it begins."""
    skipped: set[Who] = field(default_factory=set)
    """Learners that are not called, because their links cannot deliver this fragment in time."""
    optional: set[Who] = field(default_factory=set)
    """Learners that need more than the longest lead or have stopped answering. They are called, but not awaited."""


def plan_round(
    settings: RunSettings,
    sizes: Sequence[int],
    members: Sequence[Member],
    *,
    slot: int,
    step: float,
    begins_at: float,
) -> RoundPlan:
    """Plan a round.

    Args:
        settings: The run's settings.
        sizes: Number of parameters in each fragment.
        members: The learners that can answer; at least a quorum.
        slot: The round's slot.
        step: Seconds per global step.
        begins_at: When the round begins.
    """
    P, size = len(sizes), sizes[slot % len(sizes)]
    cycle = settings.sync_every * step
    if not settings.max_lead:
        return RoundPlan()
    weights, total, largest = compute_weights(members), sum(sizes), max(sizes)
    uploads = [member.link.upload_seconds(total) / UTILIZATION for member in members]
    # If every round needs every learner, the limit on open rounds already paces the run.
    has_spares = len(members) > settings.quorum
    longest, resolution = settings.max_lead * cycle, RESOLUTION_STEPS * step
    responses = [member.link.transit_seconds(size) + STEP_MARGIN * member.credible_step_seconds for member in members]
    quickest = members[responses.index(min(responses))]
    response = max(min(responses), covering(responses, weights, settings.quorum) - longest)
    plan = RoundPlan(transit=response - STEP_MARGIN * quickest.credible_step_seconds, response=response)

    for member, upload, own_response in zip(members, uploads, responses, strict=True):
        link, lead = member.link, own_response - response
        share = cycle / upload if has_spares and upload > cycle else 1.0
        is_unresponsive = link.unanswered_calls(before=member.heard_at - own_response) >= MISSED_CALLS
        if lead > longest + resolution or (is_unresponsive and slot % MISSED_CALLS):
            plan.optional.add(member.who)
        if link.transit_seconds(size) > response + longest:
            # An occasional probe notices when the link recovers.
            sends = begins_at - link.last_call_at > max(cycle, 4 * link.upload_seconds(size))
        else:
            in_time = link.busy_until() + link.upload_seconds(size) <= begins_at + response + resolution
            sends = in_time and _in_subset(slot, P, share)
        if not sends:
            plan.skipped.add(member.who)
        if has_spares and link.upload_seconds(largest) > cycle / P:
            lead += _backlog(member, sizes, slot, share, interval=cycle / P, longest=longest)
        if (lead := min(longest, round(lead / resolution) * resolution)) > 0:
            plan.leads[member.who] = lead
        extra = link.upload_seconds(largest - size) - quickest.link.upload_seconds(largest - size)
        plan.horizon = max(plan.horizon, lead, min(longest, lead + round(extra / resolution) * resolution))

    # If the subsets leave this round short of its quorum, call the uplinks that can deliver first. Calling all of them
    # would keep the slower ones busy with deltas that come too late.
    missing = settings.quorum - (len(members) - len(plan.skipped | plan.optional))
    spares = [member for member in members if member.who in plan.skipped]
    spares.sort(key=lambda member: max(begins_at, member.link.busy_until()) + member.link.upload_seconds(size))
    plan.skipped -= {member.who for member in spares[: max(0, missing)]}
    return plan


def plan_last_round(
    settings: RunSettings, size: int, members: Sequence[Member], *, step: float, now: float
) -> RoundPlan:
    """Plan a fragment's last round, which has no lead times. It waits at most one cycle longer than it has to."""
    plan = RoundPlan()
    if settings.max_lead and len(members) >= settings.quorum:
        arrivals = [
            max(m.link.busy_until(), now + m.link.rtt_seconds) + m.link.upload_seconds(size) + m.credible_step_seconds
            for m in members
        ]
        patience = max(MIN_LAST_WAIT_SECONDS, settings.sync_every * step)
        expected = covering(arrivals, compute_weights(members), settings.quorum)
        plan.response, deadline = expected - now, expected + patience
        plan.skipped = {member.who for member, at in zip(members, arrivals, strict=True) if at > deadline}
        plan.optional = {m.who for m in members if m.link.unanswered_calls(before=now - patience) >= MISSED_CALLS}
        plan.horizon = min(deadline, max(arrivals)) - now
    return plan


def covering(values: Sequence[float], weights: Sequence[float], quorum: int) -> float:
    """The smallest value that covers both a quorum and PACE_SHARE of the compute."""
    return max(sorted(values)[quorum - 1], weighted_quantile(zip(values, weights, strict=True), PACE_SHARE))


def _in_subset(slot: int, P: int, share: float) -> bool:
    """Select an evenly spaced `share` of the slots. The irrational offset selects other fragments in each cycle."""
    cycle, fragment = divmod(slot, P)
    return (fragment * share + cycle * _GOLDEN_RATIO) % 1 < share


def _backlog(
    member: Member, sizes: Sequence[int], slot: int, share: float, *, interval: float, longest: float
) -> float:
    """How many seconds early this slot's upload must end to leave room for larger ones that follow."""
    backlog, P = 0.0, len(sizes)
    for later in range(slot + math.ceil(longest / interval), slot, -1):
        upload = member.link.upload_seconds(sizes[later % P])
        is_sent = upload <= longest and _in_subset(later, P, share)
        backlog = max(0.0, backlog + is_sent * upload - interval)
    return backlog
