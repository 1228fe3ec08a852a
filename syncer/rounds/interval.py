"""The adaptive sync interval: the rule that chooses H, and when a run changes to that choice.

The syncer applies the rule to its measurements, and `diloco plan` to the machines that the user describes. This is an
addition to arXiv 2604.21428, in which H is fixed.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from operator import mul
from statistics import median_low
from typing import NamedTuple

from ...common.config import ADAPTIVE, MAX_SYNC_EVERY, USUAL_SYNC_EVERY, RunSettings
from ...common.data.plan import SHORT_JOB_STEPS
from ...common.net.capacity import HEADROOM, LOW_MERGED_SHARE, MIN_CYCLES, UPLINK_HEADROOM, describe_traffic
from ...common.printable import first_names
from .clock import Clock
from .lead_times import covering
from .membership import Member, compute_weights
from .open_rounds import MAX_LOG_SHARE
from .rounds import Rounds

STALENESS = 0.2
BEST_INTERVAL_RATIO = 1 + 1 / STALENESS
"""The choice of the sync interval H values merged work by H ** -STALENESS, so doubling H must merge 15% more work to
pay off. For equal learners, the best H is then BEST_INTERVAL_RATIO times the steps that each merge costs them.
"""
RAISE_COST = 10
"""Raising H for only some learners, by 1% of the run's steps, also costs about this many percent of everyone's work.
The losses of two small jobs suggest 5. The rest allows for a slow link's long join, and errs toward leaving H alone.
"""
REBASED_VALUE = 0.5
"""For choosing the sync interval: the relative value of a step that a rebasing learner takes while a merge is in
flight. The step is kept, but merged a cycle later. For equal learners, the best interval is then three times the delay
from a delta request until they adopt the merge.
"""
MIN_CYCLE_SECONDS = 0.75
"""The default sync interval of a short run lasts at least this long, unless that takes more than USUAL_SYNC_EVERY steps
or leaves fewer than MIN_CYCLES cycles. Even a tiny fragment costs the hub and the learners about 30 ms of CPU time per
merge, which a run with steps of a few milliseconds cannot afford.
"""
SEARCH_FACTOR = 1.05
NOTABLE_GAIN = 0.25
"""The message that explains the sync interval names a learner only if the interval raises the merged share of its work
by at least this much, compared with the shortest interval.
"""
MIN_GAIN = 1.02
"""The sync interval changes only if the new one scores this many times as high, so that noise cannot make it flip."""
TOLERANCE = 1.2
"""The current sync interval is kept for links that need up to this multiple of it. Their headroom covers that."""
RAISE_SECONDS = 3.0
LOWER_SECONDS = 10.0
"""The sync interval is raised once a longer one has been the best choice for RAISE_SECONDS, and lowered after at least
LOWER_SECONDS. It is raised at once for a new learner that rounds are skipping, whose work would be lost.
"""
WHOLE_BATCH_ADVICE = "a new run with --divide steps would merge after fewer steps, but may take longer"
"""A divided batch shortens the steps, so the same link needs more of them for a cycle."""


@dataclass(frozen=True, kw_only=True)
class LearnerCost:
    """One learner's step and transfer times, from which the sync interval is chosen. All times are in global steps."""

    name: str
    weight: float = 1.0
    """The learner's training throughput, relative to the other learners'."""
    step: float = 1.0
    latency: float = 0.0
    """The learner's round-trip time, plus the time that the syncer needs for a round."""
    upload: float = 0.0
    download: float = 0.0
    """Time to download one update of every fragment. `upload` is the same for deltas."""

    @property
    def min_sync_every(self) -> float:
        """The shortest sync interval at which the learner's link carries all deltas and updates, with headroom."""
        return max(UPLINK_HEADROOM * self.upload, HEADROOM * self.download)

    def delay(self, fragments: int) -> float:
        """Return the global steps from a delta request until the learner adopts the merged fragment."""
        return self.step + self.latency + (self.upload + self.download) / fragments

    def merge_cost(self, fragments: int, *, rebases: bool) -> float:
        """Return the global steps that each merge costs the learner: its delay, or a part of that if it `rebases`."""
        return self.delay(fragments) * (1 - REBASED_VALUE if rebases else 1)

    def useful_share(self, sync_every: int, fragments: int, *, rebases: bool) -> float:
        """Estimate the share of the learner's work that is merged without delay (docs/operate/plan.md)."""
        if self.delay(fragments) > RunSettings.max_lead * sync_every + 1:
            return 0.0  # even with the longest lead time, its deltas are late
        if HEADROOM * self.download > sync_every:
            return 0.0  # unlike deltas, updates cannot be skipped
        # An uplink that is overloaded by a factor of three is asked for a third of the fragments.
        overload = max(1.0, self.min_sync_every / sync_every)
        return (1 - self.merge_cost(fragments, rebases=rebases) / sync_every) / overload


class Choice(NamedTuple):
    """A sync interval, and the reason for it."""

    sync_every: int
    reason: str
    unserved: tuple[str, ...] = ()
    """The learners whose links lose most of their work at this interval. They get no part of a shared job."""

    def describe(self, step_seconds: float, delta_bytes: int, update_bytes: int) -> str:
        """Describe the interval, its reason and its hourly traffic. The sizes are those of one cycle."""
        cycles = 3600 / (self.sync_every * step_seconds)
        traffic = describe_traffic(cycles * delta_bytes, cycles * update_bytes)
        return f"synchronizing every {self.sync_every} steps ({self.reason}); {traffic}"


def choose_sync_every(
    learners: Sequence[LearnerCost],
    settings: RunSettings,
    *,
    fragments: int,
    current: int,
    syncer_steps: float = 0.0,
    step_seconds: float = math.inf,
) -> Choice:
    """Choose the sync interval H that maximizes the learners' merged work, discounted by `STALENESS` and `RAISE_COST`.

    Example: the downlink of one learner needs H = 84, where 24 would do for the others. In a run of 10,000 steps, that
    lowers the value of all work by 27%, so it pays off for one learner of three. In one of 1,000 steps, it costs 57%.

    Args:
        learners: At least a quorum of learners.
        settings: The run's settings, with its length and an adaptive `sync_every`.
        fragments: The run's P.
        current: The run's H, which is kept unless another is clearly better.
        syncer_steps: The shortest interval that the syncer can sustain.
        step_seconds: The duration of a global step, if it is known.

    Returns:
        The choice. It exceeds the run's length only if the syncer, or the links that every round waits for, require
        that.
    """
    weights = [learner.weight for learner in learners]
    rebases = settings.rebases
    needs = [max(learner.min_sync_every, learner.delay(fragments)) for learner in learners]
    steps = max(1, settings.steps - settings.start_step)
    # A lone learner has nothing to learn from frequent merges. But a short job could be over before a long cycle has
    # ended and H can fall for a learner that joins.
    is_short_job = settings.shares_job and settings.sync_every == ADAPTIVE and settings.steps <= SHORT_JOB_STEPS
    is_alone = len(learners) == 1 and not is_short_job
    wanted = USUAL_SYNC_EVERY if is_alone else settings.min_sync_every
    if settings.sync_every == ADAPTIVE:
        for_low_overhead = math.ceil(min(USUAL_SYNC_EVERY, MIN_CYCLE_SECONDS / step_seconds))
        wanted = max(wanted, min(for_low_overhead, steps // MIN_CYCLES))
    shortest = math.ceil(min(MAX_SYNC_EVERY, max(wanted, syncer_steps)))
    # Rounds wait for these learners, so they could not keep to a shorter interval.
    candidates = [math.ceil(min(MAX_SYNC_EVERY, max(shortest, covering(needs, weights, settings.quorum))))]
    # Up to this interval they gain too, so the run is not raising it for only some.
    merge_cost = covering([each.merge_cost(fragments, rebases=rebases) for each in learners], weights, settings.quorum)
    for_all = min(BEST_INTERVAL_RATIO * merge_cost, max(USUAL_SYNC_EVERY, steps // MIN_CYCLES))
    for_all = max(candidates[0], math.ceil(for_all))
    longest = math.ceil(min(MAX_SYNC_EVERY, max(USUAL_SYNC_EVERY, steps), BEST_INTERVAL_RATIO * max(needs)))
    # Search a geometric grid, plus the exact intervals from which each link keeps up.
    while candidates[-1] < longest:
        candidates.append(min(longest, math.ceil(SEARCH_FACTOR * candidates[-1])))
    exact = [for_all, *(each.min_sync_every for each in learners)]
    candidates += [math.ceil(each) for each in exact if candidates[0] < each < longest]

    def shares_at(H: int) -> dict[str, float]:
        return {each.name: each.useful_share(H, fragments, rebases=rebases) for each in learners}

    def value(H: int) -> float:
        discount = math.pow(H, -STALENESS) * math.exp(-RAISE_COST * max(0, H - for_all) / steps)
        return discount * math.fsum(map(mul, weights, shares_at(H).values()))

    H = max(sorted(set(candidates)), key=value)
    # Keep the current H unless the best one is clearly better. A raised H is credited with the value of a slightly
    # longer one, so that noise in a link's estimate does not raise it again and again.
    tolerated = TOLERANCE * current if current > shortest else current
    near_current = [each for each in (*candidates, current) if current <= each <= tolerated]
    is_sustainable = TOLERANCE * current >= candidates[0]
    if is_sustainable and value(H) < MIN_GAIN * max(map(value, near_current)):
        H = current
        served = shares_at(max(near_current, key=value))
    else:
        served = shares_at(H)

    if shortest > wanted:
        otherwise = "limited by the syncer or its storage"
    elif shortest < H:
        otherwise = "to suit the delay of a merge"
    elif is_alone:
        otherwise = "the default until a second learner has taken a step"
    elif settings.sync_every == ADAPTIVE:
        otherwise = "the default for a run of this length and speed"
    else:
        otherwise = "the links are fast"
    reason = _reason(shares_at(shortest), served, otherwise)
    if H > USUAL_SYNC_EVERY and settings.steps < MIN_CYCLES * H:
        reason += f"; the run has fewer than {MIN_CYCLES} cycles, so the learners rarely share their progress"
    # Only the link counts. A slow learner needs a share to get a smaller batch, and a thin downlink prevents the join.
    links = [replace(learner, step=1, download=0) for learner in learners]
    carried = {link.name: link.useful_share(H, fragments, rebases=rebases) for link in links}
    too_little = LOW_MERGED_SHARE * max(carried.values())
    return Choice(H, reason, tuple(name for name, share in carried.items() if share < too_little))


def _reason(at_shortest: Mapping[str, float], at_choice: Mapping[str, float], otherwise: str) -> str:
    """Explain the chosen interval: name the learners that gain the most from it, and those that it is too short for."""
    gains = {name: share - at_shortest[name] for name, share in at_choice.items() if share >= LOW_MERGED_SHARE}
    notable = max(NOTABLE_GAIN, max(gains.values(), default=0.0) / 2)
    served = [name for name, gain in gains.items() if gain >= notable]
    reason = f"to suit {first_names(served)}" if served else otherwise
    behind = [name for name in at_choice if name not in gains]
    return f"{reason}; too short for {first_names(behind)}" if behind else reason


def syncer_steps(fragments: int, merge_seconds: float, log_seconds: float, step_seconds: float) -> float:
    """Return the shortest sync interval, in global steps, that the syncer's merges and log writes can sustain."""
    return max(HEADROOM * fragments * merge_seconds, log_seconds / MAX_LOG_SHARE) / step_seconds


class IntervalController:
    """Adapts the sync interval H to a run's measurements, and ignores brief changes. Its state is not saved.

    Example: at H = 24, the rule asks for 90, 60 and 84 in three consecutive seconds. A second later, H is raised by the
    smallest of these changes, to 60. If the rule had asked for 24 in between, the wait would have started again.
    If the learner that needs 90 has just begun, and rounds are skipping it, there is no wait.
    """

    def __init__(self) -> None:
        self._planned: Choice | None = None
        """The latest choice of sync interval that `poll` has returned, kept so that it is not returned twice."""
        self._request: tuple[int, str | Choice] | None = None
        """The current interval, and what must persist for a while: 'raise', 'lower', or the choice to keep it."""
        self._since = 0.0
        self._smallest = Choice(0, "")
        """The mildest change of the sync interval that was proposed since `_request` last changed."""

    def poll(self, rounds: Rounds, settings: RunSettings, now: float) -> Choice | None:
        """Return the sync interval H for the next cycle, or None if there is nothing new. Call it with each heartbeat.

        A result may repeat the current H: to report it or a new reason for it, or to cancel a planned change.

        Args:
            rounds: The run's rounds, with the current H.
            settings: The run's settings, with its length and an adaptive `sync_every`.
            now: The time in seconds.
        """
        H = rounds.clock.schedule.H
        choice = _measured_choice(rounds, settings)
        if choice is None:
            self._request = None
            return None
        direction = "raise" if choice.sync_every > H else "lower"
        request = (H, choice if choice.sync_every == H else direction)
        if choice.sync_every == H:
            patience = _seconds_to_confirm(rounds.clock)
        elif direction == "raise" and _serves_new_learner(choice, rounds):
            patience = 0.0
        elif direction == "raise" or not rounds.clock.sync_choice:  # the initial H was only a guess
            patience = RAISE_SECONDS
        else:
            # The learner that H was raised for may only have been preempted, so wait for about a cycle.
            patience = max(LOWER_SECONDS, (H - USUAL_SYNC_EVERY) * rounds.step_seconds)
        # Without a wait, the latest choice applies, and not a milder one from before the link was measured.
        if request != self._request or not patience:
            self._request = request
            self._since = now
            self._smallest = choice
        if now - self._since < patience:
            self._smallest = min(choice, self._smallest, key=lambda each: abs(each.sync_every - H))
            return None
        if self._smallest == self._planned:
            return None
        self._planned = self._smallest
        return self._planned


def _serves_new_learner(choice: Choice, rounds: Rounds) -> bool:
    """Whether a learner that has just begun has a link that is too slow for the current interval, but not for `choice`.

    If a link that used to keep up looks slow, that is more often a brief spike, which must not raise the interval.
    """
    new = [member for member in rounds.members.training() if member.local_steps * member.step_seconds < RAISE_SECONDS]
    return any(member.who in rounds.clock.plan.overloaded and member.name not in choice.unserved for member in new)


def _seconds_to_confirm(clock: Clock) -> float:
    """Return how long the current sync interval must remain the best choice before `poll` reports it."""
    if not clock.sync_choice:
        return 0.0  # the user has not been told any H yet
    if clock.next_interval is not None and clock.next_interval[0] != clock.schedule.H:
        return 0.0  # cancel the planned change before it takes effect
    return LOWER_SECONDS  # only the reason would change, which is not urgent


def _measured_choice(rounds: Rounds, settings: RunSettings) -> Choice | None:
    """Choose the sync interval from the run's current measurements. Return None if no choice can be made now."""
    step = rounds.step_seconds
    P = rounds.clock.schedule.P
    if not rounds.is_running:
        return None  # no further cycle follows
    if rounds.outage.returning:
        return None  # the learner that H was raised for may not be back yet
    if not step:
        return None  # all costs are measured in steps
    shortest_cycle = settings.min_sync_every * step
    measured = [member for member in rounds.members.training() if _affects_interval(member, shortest_cycle)]
    if len(measured) < settings.quorum:
        return None
    merge_seconds = rounds.open.latencies.sync.value_or_zero
    log_seconds = rounds.open.latencies.log_seconds
    choice = choose_sync_every(
        _costs(rounds, measured, merge_seconds + log_seconds),
        settings,
        fragments=P,
        current=rounds.clock.schedule.H,
        syncer_steps=syncer_steps(P, merge_seconds, log_seconds, step),
        step_seconds=step,
    )
    reason = choice.reason
    is_long_job = settings.steps > SHORT_JOB_STEPS  # a short one has too few steps to divide them instead
    job = rounds.shared.job if rounds.shared else None
    divides_batch = job is not None and len(measured) > 1 and job.step_divisor(len(measured)) < len(measured)
    if choice.sync_every > USUAL_SYNC_EVERY and divides_batch and is_long_job:
        reason += f"; {WHOLE_BATCH_ADVICE}"
    if choice.unserved and job is not None:
        reason += f"; the others take over the rows of {first_names(choice.unserved)}"
    return Choice(min(choice.sync_every, max(settings.steps, USUAL_SYNC_EVERY)), reason, choice.unserved)


def _affects_interval(member: Member, cycle_seconds: float) -> bool:
    """Whether to take this learner into account when choosing the sync interval.

    A learner counts once it has reported a step time. Before that, it counts only if its link is too slow to take part
    at the current interval, which lasts `cycle_seconds`.
    """
    if member.step_seconds:
        return True
    if HEADROOM * member.download_seconds > cycle_seconds:
        return True  # its downlink cannot carry the updates of such short cycles, so it could never finish joining
    # If its round trip exceeds the longest lead time, its first deltas would all be late.
    return member.link.rtt_seconds > RunSettings.max_lead * cycle_seconds


def _costs(rounds: Rounds, members: Sequence[Member], round_seconds: float) -> list[LearnerCost]:
    """Return each learner's step and transfer times. Until measured, its speed is typical and its link symmetric."""
    training = [member for member in members if member.step_seconds]
    weights = dict(zip((member.name for member in training), compute_weights(training), strict=True))
    typical_weight = median_low(weights.values() or [1.0])
    unassigned = rounds.division.unassigned
    costs = []
    for member in members:
        # A share of the job for this learner would shorten the steps. Judge it by those, or the choice would flip.
        speedup = len(members) / max(1, len(members) - len(unassigned)) if member.name in unassigned else 1
        step = rounds.step_seconds / speedup
        download = member.download_seconds
        upload = member.link.upload_seconds(sum(rounds.sizes)) if member.link.has_uploads else download
        is_training = member.name in weights
        cost = LearnerCost(
            name=member.name,
            weight=weights.get(member.name, typical_weight),
            step=member.credible_step_seconds / step if is_training else 1.0,
            latency=(member.link.rtt_seconds + round_seconds) / step,
            upload=upload / step,
            download=download / step,
        )
        costs.append(cost)
    return costs
