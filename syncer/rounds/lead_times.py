"""Lead times: when to request each learner's delta, so that the deltas of a round arrive together.

A learner's response time is its transit time (round trip and upload) plus one step, the longest wait for a boundary.
A round begins when the quickest learner is asked. Every other learner is asked earlier, by the difference in response
times. This is an addition to arXiv 2604.21428, whose learners are all within the grace window.

Example: steps take 0.2 s. A near learner has a response time of 0.21 s. A far one, with a round trip of 0.2 s and an
upload of 0.3 s, has 0.71 s. The far one is asked 0.5 s before the round begins, so both deltas are due 0.21 s after.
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
"""Safety factor on a learner's step time when its response time is predicted, since step times vary."""
RESOLUTION_STEPS = 0.5
"""Lead times are rounded to multiples of this many global steps, so that similar learners share one request."""
NOISE_SECONDS = 0.1
"""A round leaves out a learner for its link only if that is too slow by this much, or by RESOLUTION_STEPS if more.
On a busy machine, the estimates of even a loopback link vary by tens of milliseconds. The round's allowance for jitter
(grace.py) must exceed this.
"""
PACE_SHARE = 0.3
"""Rounds do not slow down as long as learners with this share of the total throughput can keep up. At 1/2, either of
two equal learners could slow the run without limit; at any other simple fraction, step noise would decide.
"""
MIN_LAST_WAIT_SECONDS = 2.0
"""A run's last rounds give slow learners one extra sync interval, but at least this long, to cover scheduling noise."""
MISSED_REQUESTS = 5
"""After a learner has missed this many delta requests in a row, only one round in this many waits for it."""
_GOLDEN_RATIO = (math.sqrt(5) - 1) / 2


@dataclass
class RoundPlan:
    """The timing of one round, in seconds: how early each learner is asked for its delta, and when deltas are due."""

    transit: float = 0.0
    response: float = 0.0
    """Seconds from the beginning of the round until its last delta is expected. The first is expected at `transit`."""
    leads: dict[Who, float] = field(default_factory=dict)
    horizon: float = 0.0
    """The longest head start that any learner may need, in seconds. The next round opens this long before it begins."""
    skipped: set[Who] = field(default_factory=set)
    """Learners that are not asked for a delta, because their links cannot deliver this fragment in time."""
    overloaded: set[Who] = field(default_factory=set)
    """Learners whose links are too slow for the sync interval, so that some or all of its rounds skip them."""
    optional: set[Who] = field(default_factory=set)
    """Learners that are asked for a delta but not awaited, because they are too slow or have stopped answering."""


def plan_round(
    settings: RunSettings,
    sizes: Sequence[int],
    members: Sequence[Member],
    *,
    round_id: int,
    step: float,
    begins_at: float,
) -> RoundPlan:
    """Plan a round: which learners to ask, how early to ask each one, and when their deltas are due.

    Args:
        settings: The run's settings.
        sizes: Number of parameters in each fragment.
        members: The learners that can answer; at least a quorum.
        round_id: The round's number.
        step: Seconds per global step.
        begins_at: When the round begins.
    """
    if not settings.max_lead:
        return RoundPlan()  # as in the paper, everyone is asked at once
    P = len(sizes)
    size = sizes[round_id % len(sizes)]
    largest = max(sizes)
    cycle = settings.sync_every * step
    longest = settings.max_lead * cycle
    resolution = RESOLUTION_STEPS * step
    tolerance = max(resolution, NOISE_SECONDS)

    def rounded(seconds: float) -> float:
        return round(seconds / resolution) * resolution

    # The round waits for the quickest learner, or longer if the learners that it needs exceed the longest lead.
    responses = [member.link.transit_seconds(size) + STEP_MARGIN * member.credible_step_seconds for member in members]
    quickest = members[responses.index(min(responses))]
    response = max(min(responses), covering(responses, compute_weights(members), settings.quorum) - longest)
    plan = RoundPlan(transit=response - STEP_MARGIN * quickest.credible_step_seconds, response=response)

    # If every round needs every learner, none can skip a fragment, and the limit on open rounds paces the run.
    may_skip = len(members) > settings.quorum
    for member, own_response in zip(members, responses, strict=True):
        link = member.link
        lead = own_response - response
        # Step times are far less noisy than links, so a learner that is late by its steps alone gets no tolerance.
        step_lead = STEP_MARGIN * member.credible_step_seconds - response
        has_slow_steps = step_lead > longest + resolution
        is_too_slow = has_slow_steps or lead > longest + tolerance
        if is_too_slow or _is_unresponsive(member, round_id, own_response + tolerance):
            plan.optional.add(member.who)

        # An uplink that needs three cycles for the whole model is asked for a third of the fragments.
        upload = link.upload_seconds(sum(sizes)) / UTILIZATION
        is_thin = may_skip and upload > cycle + NOISE_SECONDS
        share = cycle / upload if is_thin else 1.0
        is_too_far = link.transit_seconds(size) > response + longest + NOISE_SECONDS
        if is_thin or is_too_far:
            plan.overloaded.add(member.who)
        if is_too_far:
            # It cannot be in time. An occasional request notices when its link recovers.
            is_asked = begins_at - link.last_request_at > max(cycle, 4 * link.upload_seconds(size))
        else:
            is_uplink_free = link.busy_until() + link.upload_seconds(size) <= begins_at + response + tolerance
            is_asked = is_uplink_free and _in_subset(round_id, P, share)
        if not is_asked:
            plan.skipped.add(member.who)

        # An upload that outlasts an interval delays the following ones, so the earlier ones must start sooner.
        if may_skip and link.upload_seconds(largest) > cycle / P:
            lead += _backlog(member, sizes, round_id, share, interval=cycle / P, longest=longest)
        lead = min(longest, rounded(lead))
        if lead > 0:
            plan.leads[member.who] = lead
        # The next round may be for the largest fragment, which needs a longer lead.
        extra = link.upload_seconds(largest - size) - quickest.link.upload_seconds(largest - size)
        plan.horizon = max(plan.horizon, lead, min(longest, lead + rounded(extra)))

    # If the subsets leave this round short of its quorum, ask the uplinks that can deliver first. Asking all of them
    # would keep the slower ones busy with deltas that come too late.
    missing = settings.quorum - (len(members) - len(plan.skipped | plan.optional))
    candidates = [member for member in members if member.who in plan.skipped]
    candidates.sort(key=lambda member: max(begins_at, member.link.busy_until()) + member.link.upload_seconds(size))
    plan.skipped -= {member.who for member in candidates[: max(0, missing)]}
    return plan


def plan_last_round(
    settings: RunSettings, size: int, members: Sequence[Member], *, step: float, now: float
) -> RoundPlan:
    """Plan a fragment's last round, at the end of the run. No learner is asked for its delta ahead of the others.

    The round skips learners that would need over a cycle longer than the ones that it must wait for. Example: with a
    cycle of 12 s, and most deltas expected in 2 s, a learner that needs 10 s is asked, but one that needs 20 s is not.
    """
    if not settings.max_lead:
        return RoundPlan()  # as in the paper, everyone is asked and awaited
    if len(members) < settings.quorum:
        return RoundPlan()  # the quorum needs every learner
    arrivals = [
        max(m.link.busy_until(), now + m.link.rtt_seconds) + m.link.upload_seconds(size) + m.credible_step_seconds
        for m in members
    ]
    patience = max(MIN_LAST_WAIT_SECONDS, settings.sync_every * step)
    expected = covering(arrivals, compute_weights(members), settings.quorum)
    deadline = expected + patience
    return RoundPlan(
        response=expected - now,
        horizon=min(deadline, max(arrivals)) - now,
        skipped={member.who for member, at in zip(members, arrivals, strict=True) if at > deadline},
        optional={m.who for m in members if m.link.unanswered_requests(before=now - patience) >= MISSED_REQUESTS},
    )


def covering(values: Sequence[float], weights: Sequence[float], quorum: int) -> float:
    """Given the time that each learner needs, return the shortest time that suffices for enough of them.

    Enough means at least `quorum` learners, with at least PACE_SHARE of the total weight.
    """
    return max(sorted(values)[quorum - 1], weighted_quantile(zip(values, weights, strict=True), PACE_SHARE))


def _is_unresponsive(member: Member, round_id: int, response_seconds: float) -> bool:
    """Whether this round should not wait for a learner, because it has stopped answering requests."""
    if round_id % MISSED_REQUESTS == 0:
        return False  # if no round ever waited for it, its deltas might never be in time again
    # A request counts as missed only if its delta was due before the learner's last heartbeat arrived.
    return member.link.unanswered_requests(before=member.heard_at - response_seconds) >= MISSED_REQUESTS


def _in_subset(round_id: int, P: int, share: float) -> bool:
    """Whether round `round_id` is among the evenly spaced `share` of rounds in which a slow learner takes part.

    Each cycle selects different ones of the `P` fragments.
    """
    cycle, fragment = divmod(round_id, P)
    return (fragment * share + cycle * _GOLDEN_RATIO) % 1 < share


def _backlog(
    member: Member, sizes: Sequence[int], round_id: int, share: float, *, interval: float, longest: float
) -> float:
    """Return how many seconds early this round's upload must end to leave room for larger ones that follow.

    Example: rounds are 1 s apart, and the next two uploads take 1.5 s each. Each overruns its interval by 0.5 s, so
    this one must end 1 s early for both to be in time.
    """
    backlog = 0.0
    P = len(sizes)
    for later in range(round_id + math.ceil(longest / interval), round_id, -1):
        upload = member.link.upload_seconds(sizes[later % P])
        if upload <= longest and _in_subset(later, P, share):
            backlog += upload
        backlog = max(0.0, backlog - interval)
    return backlog
