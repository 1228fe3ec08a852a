"""`--sync-every auto`: the rule that chooses H, and the decision when the learners have been measured well enough.

The syncer applies the rule to its measurements, and `diloco plan` to the machines that the user describes.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from operator import mul
from statistics import median_low
from typing import NamedTuple

from ...common.config import AUTO_START, HYBRID_STEPS, MAX_SYNC_EVERY, AdoptName, RunSettings
from ...common.net.capacity import HEADROOM, LOW_MERGED_SHARE, UPLINK_HEADROOM
from ...common.printable import first_names
from .lead_times import covering
from .membership import Member, compute_weights
from .rounds import MAX_LOG_SHARE, Rounds

MIN_SYNC_EVERY = 3
"""A learner needs a step to answer a call, a step to adopt the merge, and a step of new work."""
STALENESS = 0.2
"""Merged work is valued in proportion to H to the power of minus this, so doubling H must merge 15% more work to pay
off. Equal learners then get six times their delay: the steps from a call until they adopt the merge."""
REBASED_VALUE = 0.5
"""Value of a step during that delay if the learner rebases, which keeps the step but merges it a cycle later. Equal
learners then get three times their delay."""
MIN_CYCLES = 10
"""A minority of the learners may not lengthen the interval so much that the run has fewer cycles than this."""
SEARCH_FACTOR = 1.05
NOTABLE_GAIN = 0.25
"""A learner is named as the reason for H if its useful share is this much higher than at the shortest interval."""
MIN_MERGE_SECONDS = 0.005
"""Allows for the fixed cost of a round, which the duration of a merge does not include."""
MEASURE_SECONDS = 5.0
"""Each learner is measured for this long, and for at least one cycle."""
PATIENCE_SECONDS, PATIENCE_CYCLES = 60.0, 10
"""Longest wait for learners that are expected or still joining: the longer of the two."""
MEASURING = "--sync-every auto has not chosen yet; it first measures the links of at least {} learners"


@dataclass(frozen=True, kw_only=True)
class LearnerCost:
    """What synchronization costs one learner. All times are in global steps."""

    name: str
    weight: float = 1.0
    """Its compute, relative to the other learners."""
    step: float = 1.0
    latency: float = 0.0
    """Its round trip, plus the time that the syncer needs for a round."""
    upload: float = 0.0
    download: float = 0.0
    """Time to transfer one delta, or one update, of every fragment."""

    @property
    def min_sync_every(self) -> float:
        """The shortest interval at which its link carries all deltas and updates, with headroom."""
        return max(UPLINK_HEADROOM * self.upload, HEADROOM * self.download)

    def delay(self, fragments: int) -> float:
        """Return the time from a call until it adopts the merged fragment."""
        return self.step + self.latency + (self.upload + self.download) / fragments

    def useful_share(self, sync_every: int, fragments: int, adopt: AdoptName) -> float:
        """Estimate the share of its work that is merged without delay (docs/slow-links.md)."""
        delay = self.delay(fragments)
        is_too_late = delay > RunSettings.max_lead * sync_every + 1
        if is_too_late or HEADROOM * self.download > sync_every:  # unlike deltas, updates cannot be skipped
            return 0.0
        rebases = adopt == "rebase" or (adopt == "hybrid" and delay <= HYBRID_STEPS / 2)  # with a margin for jitter
        lost = delay * (1 - REBASED_VALUE if rebases else 1)
        return (1 - lost / sync_every) / max(1.0, self.min_sync_every / sync_every)


class Choice(NamedTuple):
    """A sync interval, and the reason for it."""

    sync_every: int
    reason: str

    def describe(self, step_seconds: float, delta_bytes: int, update_bytes: int) -> str:
        """Return the message for the user, given the bytes of one delta and one update of every fragment."""
        cycles = 3600 / (self.sync_every * step_seconds)
        up, down = (f"{float(f'{size * cycles / 1e9:.3g}'):,g} GB" for size in (delta_bytes, update_bytes))
        return (
            f"--sync-every auto chose {self.sync_every} ({self.reason}); "
            f"each learner sends {up} and receives {down} of payload per hour"
        )


def choose_sync_every(
    learners: Sequence[LearnerCost],
    *,
    fragments: int,
    steps: int,
    adopt: AdoptName,
    quorum: int = 1,
    syncer_steps: float = 0.0,
) -> Choice:
    """Choose the H that maximizes the learners' merged work, discounted by `STALENESS`.

    Args:
        learners: At least `quorum` learners.
        fragments: The run's P.
        steps: The run's length.
        adopt: How learners adopt merged fragments.
        quorum: The run's quorum.
        syncer_steps: The shortest interval that the syncer can sustain.

    Returns:
        The choice. It exceeds `steps` only if the syncer, or the links that every round waits for, require that.
    """
    weights = [learner.weight for learner in learners]
    # Rounds wait for these learners, so a shorter interval would only stretch the schedule.
    required = covering([max(each.min_sync_every, each.delay(fragments)) for each in learners], weights, quorum)
    shortest = math.ceil(min(MAX_SYNC_EVERY, max(MIN_SYNC_EVERY, syncer_steps)))
    candidates = [math.ceil(min(MAX_SYNC_EVERY, max(shortest, required)))]
    longest = min(MAX_SYNC_EVERY, max(AUTO_START, steps // MIN_CYCLES))
    while candidates[-1] < longest:
        candidates.append(min(longest, math.ceil(SEARCH_FACTOR * candidates[-1])))
    candidates += [math.ceil(each.min_sync_every) for each in learners if candidates[0] < each.min_sync_every < longest]

    def shares_at(H: int) -> dict[str, float]:
        return {each.name: each.useful_share(H, fragments, adopt) for each in learners}

    def value(H: int) -> float:
        return math.pow(H, -STALENESS) * math.fsum(map(mul, weights, shares_at(H).values()))

    H = max(sorted(set(candidates)), key=value)
    return Choice(H, _reason(shares_at(shortest), shares_at(H), is_syncer_bound=shortest > MIN_SYNC_EVERY))


def _reason(at_shortest: Mapping[str, float], at_choice: Mapping[str, float], *, is_syncer_bound: bool) -> str:
    """Name the learners that gain the most over the shortest interval, and those that the choice leaves behind."""
    gains = {name: share - at_shortest[name] for name, share in at_choice.items() if share >= LOW_MERGED_SHARE}
    notable = max(NOTABLE_GAIN, max(gains.values(), default=0.0) / 2)
    if served := [name for name, gain in gains.items() if gain >= notable]:
        reason = f"to suit {first_names(served)}"
    elif is_syncer_bound:
        reason = "limited by the syncer's speed"
    else:
        reason = "the links are fast" if gains else "the run is short"
    behind = [name for name in at_choice if name not in gains]
    return f"{reason}; too short for {first_names(behind)}" if behind else reason


def syncer_steps(fragments: int, merge_seconds: float, log_seconds: float, step_seconds: float) -> float:
    """Return the shortest interval that a syncer sustains if each merge and log write takes this long."""
    return max(HEADROOM * fragments * max(MIN_MERGE_SECONDS, merge_seconds), log_seconds / MAX_LOG_SHARE) / step_seconds


class IntervalChooser:
    """Waits until the learners at the start of a run are measured, and then applies the rule.

    Args:
        required: Number of learners without which there is no choice.
        expected: Number of learners that it waits for, for a limited time.
    """

    def __init__(self, required: int, expected: int) -> None:
        self.required, self._expected = required, expected
        self._measured_since: dict[str, float] = {}
        self._waiting_since: float | None = None

    def poll(self, rounds: Rounds, now: float) -> Choice | None:
        """Return the choice, or None if it is too early. Call it about once per second."""
        step, members = rounds.step_seconds, [member for member in rounds.members.live() if not member.leaving]
        if rounds.state != "running" or rounds.returning or not step or len(members) < self.required:
            return None
        if self._waiting_since is None:
            self._waiting_since = now
        cycle = rounds.schedule.H * step
        members_with_data = [member for member in members if _has_measurements(member, cycle)]
        self._measured_since = {m.name: self._measured_since.get(m.name, now) for m in members_with_data}
        measured = sum(now - since >= max(MEASURE_SECONDS, cycle) for since in self._measured_since.values())
        is_patient = now - self._waiting_since < max(PATIENCE_SECONDS, PATIENCE_CYCLES * cycle)
        if is_patient and measured < max(self._expected, len(members)):
            return None
        if len(members_with_data) < self.required:
            return None
        merge_seconds, log_seconds = rounds.xi_sync.value or 0.0, rounds.xi_log.value or 0.0
        settings, P = rounds.settings, rounds.schedule.P
        choice = choose_sync_every(
            _costs(rounds, members_with_data, merge_seconds + log_seconds),
            fragments=P,
            steps=settings.steps,
            adopt=settings.adopt,
            quorum=settings.quorum,
            syncer_steps=syncer_steps(P, merge_seconds, log_seconds, step),
        )
        unmeasured = [member.name for member in members if member.name not in self._measured_since]
        return Choice(
            min(choice.sync_every, max(settings.steps, rounds.schedule.H)),
            choice.reason + bool(unmeasured) * f"; could not measure {first_names(unmeasured)}",
        )


def _has_measurements(member: Member, cycle_seconds: float) -> bool:
    """A learner whose downlink is too thin for the current interval may be unable to upload before the choice."""
    is_behind = member.alive is not None and HEADROOM * member.alive.download_seconds > cycle_seconds
    return is_behind or (member.step_seconds > 0 and member.link.has_uploads)


def _costs(rounds: Rounds, members: Sequence[Member], round_seconds: float) -> list[LearnerCost]:
    """Where they are not measured yet, a learner's compute is assumed to be typical, and its link symmetric."""
    step, training = rounds.step_seconds, [member for member in members if member.step_seconds]
    weights = dict(zip((member.name for member in training), compute_weights(training), strict=True))
    typical_weight, costs = median_low(weights.values() or [1.0]), []
    for member in members:
        download = member.alive.download_seconds if member.alive else 0.0
        is_training = member.name in weights
        cost = LearnerCost(
            name=member.name,
            weight=weights.get(member.name, typical_weight),
            step=member.credible_step_seconds / step if is_training else 1.0,
            latency=(member.link.rtt_seconds + round_seconds) / step,
            upload=(member.link.upload_seconds(sum(rounds.sizes)) if member.link.has_uploads else download) / step,
            download=download / step,
        )
        costs.append(cost)
    return costs
